//! The backup format: JSON Lines with a header, and a trailer that detects truncation.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use rsc_group_core::{RawFields, Tombstone};
use rsc_io::text_input;
use rsc_protocol::monitoring::{EntryId, FieldText};
use rsc_protocol::{Timestamp, pluralize};
use serde::{Deserialize, Serialize};
use thiserror::Error;

const FORMAT: &str = "rsc-backup";
/// The format version that is written, and the highest that can be read.
const VERSION: u64 = 1;
/// A header has about 150 bytes. The limit keeps a wrong file of one long line out of memory.
const MAX_HEADER_BYTES: usize = 64 << 10;
/// A line holds one group, of up to 64 MiB under the default limits, and about 1,000 history entries of up to
/// 32 KiB. Both are JSON, which quoting can double.
const MAX_LINE_BYTES: usize = 256 << 20;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Line {
    Header(Header),
    Group(Box<SavedGroup>),
    Tombstone(Tombstone),
    End {
        /// Number of `group` lines.
        groups: u64,
        /// Number of `tombstone` lines.
        tombstones: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Header {
    format: String,
    version: u64,
    /// Redis time at the start of the backup.
    pub(super) created_at: Timestamp,
    /// `store.key-prefix` of the keys.
    pub(super) key_prefix: String,
    written_by: String,
}

/// One group's metadata, exactly as stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SavedGroup {
    pub(super) stream_prefix: String,
    pub(super) consumer_group: String,
    /// Redis time when it was read.
    pub(super) read_at: Timestamp,
    /// The load error, if the metadata was already corrupt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unusable: Option<String>,
    /// All hash fields. Binary values are encoded as `{"base64": "..."}`.
    fields: BTreeMap<String, FieldText>,
    /// The replay window of the group's stream in milliseconds, if retention is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) retention_window_ms: Option<u64>,
    /// Whether that window is the default one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_default_retention: bool,
    /// Oldest first. Empty without `--history`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) history: Vec<HistoryLine>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HistoryLine {
    pub(super) id: EntryId,
    pub(super) entry: String,
}

impl SavedGroup {
    pub(super) fn new(
        stream_prefix: &str,
        consumer_group: &str,
        read_at: Timestamp,
        fields: RawFields,
    ) -> Self {
        let fields = fields.into_iter().map(|(name, value)| (name, FieldText(value))).collect();
        SavedGroup {
            stream_prefix: stream_prefix.to_owned(),
            consumer_group: consumer_group.to_owned(),
            read_at,
            unusable: None,
            fields,
            retention_window_ms: None,
            is_default_retention: false,
            history: Vec::new(),
        }
    }

    pub(super) fn fields(&self) -> RawFields {
        self.fields.iter().map(|(name, value)| (name.clone(), value.0.clone())).collect()
    }
}

/// Writes a file line by line.
pub(super) struct Writer<W> {
    out: W,
    pub(super) groups: u64,
    pub(super) tombstones: u64,
}

impl<W: Write> Writer<W> {
    pub(super) fn new(out: W, created_at: Timestamp, key_prefix: &str) -> io::Result<Self> {
        let mut writer = Writer { out, groups: 0, tombstones: 0 };
        writer.line(&Line::Header(Header {
            format: FORMAT.to_owned(),
            version: VERSION,
            created_at,
            key_prefix: key_prefix.to_owned(),
            written_by: format!("rsc {}", env!("CARGO_PKG_VERSION")),
        }))?;
        Ok(writer)
    }

    pub(super) fn group(&mut self, group: SavedGroup) -> io::Result<()> {
        self.groups += 1;
        self.line(&Line::Group(Box::new(group)))
    }

    pub(super) fn tombstone(&mut self, tombstone: Tombstone) -> io::Result<()> {
        self.tombstones += 1;
        self.line(&Line::Tombstone(tombstone))
    }

    /// Writes the trailer, flushes and returns the underlying writer.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.line(&Line::End { groups: self.groups, tombstones: self.tombstones })?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn line(&mut self, line: &Line) -> io::Result<()> {
        serde_json::to_writer(&mut self.out, line)?;
        self.out.write_all(b"\n")
    }
}

/// An invalid backup file. Line numbers start at 1.
#[derive(Debug, Error)]
pub(super) enum FileError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("not an rsc backup: {0}")]
    NotABackup(String),
    #[error("not an rsc backup")]
    Header(#[source] serde_json::Error),
    #[error("format version {0} is not supported (maximum: {VERSION}): upgrade rsc")]
    Version(u64),
    #[error("line {line}")]
    Line { line: u64, source: serde_json::Error },
    #[error("line {0}: unexpected header or trailer")]
    MisplacedLine(u64),
    #[error(
        "duplicate group {stream_prefix}:{consumer_group} on lines {first} and {second}: remove \
         one and update the count in the last line; nothing was restored"
    )]
    Duplicate { stream_prefix: String, consumer_group: String, first: u64, second: u64 },
    /// The trailer is missing or its counts are wrong.
    #[error("incomplete backup: {0}; nothing was restored")]
    Incomplete(String),
}

/// A backup that has been validated in full.
#[derive(Debug)]
pub(super) struct BackupFile {
    pub(super) header: Header,
    /// The lines between the header and the trailer.
    lines: Vec<text_input::Line>,
}

#[derive(Debug)]
pub(super) enum Entry {
    Group(Box<SavedGroup>),
    Tombstone(Tombstone),
}

impl BackupFile {
    /// Reads a backup, without its blank lines. Any other file is refused after its first line.
    pub(super) fn read(input: impl Read) -> Result<Self, FileError> {
        let checked = |line: io::Result<text_input::Line>| match line {
            Ok(line) if line.is_blank() => None,
            Ok(line) => match line.text() {
                Ok(_) => Some(Ok(line)),
                Err(error) => Some(Err(error)),
            },
            Err(error) => Some(Err(error)),
        };
        let mut lines = text_input::Lines::new(input, MAX_HEADER_BYTES)?;
        let Some(first) = lines.find_map(checked).transpose()? else {
            return Err(FileError::NotABackup("it is empty".to_owned()));
        };
        let header = header(first.text()?)?;
        lines.set_max_line_bytes(MAX_LINE_BYTES);
        let mut lines = lines.filter_map(checked).collect::<io::Result<Vec<_>>>()?;
        let Some(last) = lines.pop() else {
            return Err(FileError::Incomplete("it ends after its first line".to_owned()));
        };
        let Ok(Line::End { groups, tombstones }) = serde_json::from_slice(&last.bytes) else {
            return Err(FileError::Incomplete("its last line is missing".to_owned()));
        };
        let file = BackupFile { header, lines };
        let mut groups_found = 0_u64;
        let mut tombstones_found = 0_u64;
        let mut first_lines: BTreeMap<(String, String), u64> = BTreeMap::new();
        for (line, entry) in file.lines.iter().zip(file.entries()) {
            let names = match entry? {
                Entry::Group(group) => {
                    groups_found += 1;
                    (group.stream_prefix, group.consumer_group)
                }
                Entry::Tombstone(tombstone) => {
                    tombstones_found += 1;
                    (tombstone.stream_prefix, tombstone.consumer_group)
                }
            };
            if let Some(first) = first_lines.insert(names.clone(), line.number) {
                let (stream_prefix, consumer_group) = names;
                return Err(FileError::Duplicate {
                    stream_prefix,
                    consumer_group,
                    first,
                    second: line.number,
                });
            }
        }
        if (groups_found, tombstones_found) != (groups, tombstones) {
            return Err(FileError::Incomplete(format!(
                "it has {} and {}, and should have {groups} and {tombstones}",
                pluralize(groups_found, "group"),
                pluralize(tombstones_found, "tombstone")
            )));
        }
        Ok(file)
    }

    /// Parses the entries in file order.
    pub(super) fn entries(&self) -> impl Iterator<Item = Result<Entry, FileError>> + '_ {
        self.lines.iter().map(|line| match serde_json::from_slice(&line.bytes) {
            Ok(Line::Group(group)) => Ok(Entry::Group(group)),
            Ok(Line::Tombstone(tombstone)) => Ok(Entry::Tombstone(tombstone)),
            Ok(Line::Header(_) | Line::End { .. }) => Err(FileError::MisplacedLine(line.number)),
            Err(error) => Err(FileError::Line { line: line.number, source: error }),
        })
    }
}

fn header(line: &str) -> Result<Header, FileError> {
    // Check the version first, because newer headers may have other fields.
    #[derive(Deserialize)]
    struct HeaderPrefix {
        #[serde(rename = "type")]
        kind: String,
        format: String,
        version: u64,
    }
    let prefix: HeaderPrefix = serde_json::from_str(line).map_err(FileError::Header)?;
    if prefix.format != FORMAT {
        return Err(FileError::NotABackup(format!("its format is {:?}", prefix.format)));
    }
    if prefix.version > VERSION {
        return Err(FileError::Version(prefix.version));
    }
    if prefix.kind != "header" {
        return Err(FileError::NotABackup(format!("its first line has type {:?}", prefix.kind)));
    }
    serde_json::from_str(line).map_err(FileError::Header)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rsc_protocol::Epoch;

    use super::*;

    fn written() -> String {
        let fields = RawFields::from([
            ("aggregate".to_owned(), "{\"a\": \"ä\n\"}".into()),
            ("bytes".to_owned(), vec![0, 255, 10]),
        ]);
        let group = SavedGroup::new("orders", "billing", Timestamp::from_millis(5), fields);
        let mut writer = Writer::new(Vec::new(), Timestamp::from_millis(3), "p").unwrap();
        writer.group(group).unwrap();
        writer.tombstone(Tombstone { group_epoch: Epoch(7), ..Tombstone::default() }).unwrap();
        String::from_utf8(writer.finish().unwrap()).unwrap()
    }

    #[test]
    fn round_trips_binary_fields() {
        let text = written();
        assert_eq!(text.lines().count(), 4, "{text}");
        let file = BackupFile::read(text.as_bytes()).unwrap();
        assert_eq!((file.header.key_prefix.as_str(), file.header.created_at.as_millis()), ("p", 3));
        let entry: Vec<Entry> = file.entries().collect::<Result<_, _>>().unwrap();
        let [Entry::Group(group), Entry::Tombstone(tombstone)] = &entry[..] else { panic!("{entry:?}") };
        assert_eq!(group.fields()["aggregate"], "{\"a\": \"ä\n\"}".as_bytes());
        assert_eq!(group.fields()["bytes"], [0, 255, 10]);
        assert_eq!(tombstone.group_epoch, Epoch(7));
    }

    #[test]
    fn reads_a_file_that_an_editor_has_saved() {
        let saved = format!("\u{feff}{}", written().replace('\n', "\r\n\r\n"));
        assert_eq!(BackupFile::read(saved.as_bytes()).unwrap().entries().count(), 2);
    }

    #[test]
    fn reads_little_of_a_wrong_file_and_long_lines_after_a_header() {
        let mut endless_line = io::repeat(b'x').take(MAX_LINE_BYTES as u64);
        let error = BackupFile::read(&mut endless_line).unwrap_err();
        assert_eq!(error.to_string(), "line 1: longer than 64 KiB");
        assert!(MAX_LINE_BYTES as u64 - endless_line.limit() < 1 << 20);

        let padded = written().replacen("\n", &format!("\n{}", " ".repeat(2 * MAX_HEADER_BYTES)), 1);
        assert_eq!(BackupFile::read(padded.as_bytes()).unwrap().entries().count(), 2);
    }

    #[test]
    fn rejects_truncated_and_invalid_files() {
        let text = written();
        for end in 0..text.len() - 1 {
            let Some(cut) = text.get(..end) else { continue };
            assert!(BackupFile::read(cut.as_bytes()).is_err(), "cut to {end} bytes");
        }
        let lines: Vec<&str> = text.lines().collect();
        let twice =
            [lines[0], lines[1], lines[1], lines[2], "{\"type\":\"end\",\"groups\":2,\"tombstones\":1}"]
                .join("\n");
        assert_matches!(
            BackupFile::read(twice.as_bytes()),
            Err(FileError::Duplicate { first: 2, second: 3, .. }),
            "{:?}",
            BackupFile::read(twice.as_bytes())
        );
        let without_a_line = text.lines().filter(|line| !line.contains("\"group\"")).collect::<Vec<_>>();
        assert_matches!(
            BackupFile::read(without_a_line.join("\n").as_bytes()),
            Err(FileError::Incomplete(_))
        );
        let later = text.replacen("\"version\":1", "\"version\":2", 1);
        assert_matches!(BackupFile::read(later.as_bytes()), Err(FileError::Version(2)));
        let other = text.replacen(FORMAT, "something", 1);
        assert_matches!(BackupFile::read(other.as_bytes()), Err(FileError::NotABackup(_)));
        for first in ["\"type\":\"group\"", "\"kind\":\"header\""] {
            let other = text.replacen("\"type\":\"header\"", first, 1);
            assert_matches!(
                BackupFile::read(other.as_bytes()),
                Err(FileError::NotABackup(_) | FileError::Header(_)),
                "{first}"
            );
        }
        let broken = text.replacen("orders", "or\u{1}ders", 1);
        assert_matches!(BackupFile::read(broken.as_bytes()), Err(FileError::Line { line: 2, .. }));
    }
}
