//! Reads text from files and standard input, as editors, spreadsheets and shells save it.
//!
//! Text is UTF-8, unless a byte order mark says that it is UTF-16. No encoding is guessed, and no byte is
//! replaced. Errors never quote the input, which may be a secret.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use thiserror::Error;

/// The limit for a password or a token. The longest tokens of cloud providers have a few kilobytes.
pub const MAX_SECRET_BYTES: usize = 64 << 10;
/// The limit for other files. The CA bundles of operating systems have a few hundred kilobytes.
pub const MAX_FILE_BYTES: usize = 4 << 20;

/// The size of one read, which is that of a pipe's buffer.
const READ_BYTES: usize = 64 << 10;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Input that is too large, or is not text. It is the source of an [`io::ErrorKind::InvalidData`].
#[derive(Debug, Error)]
enum TextError {
    #[error("larger than the limit of {}", format_limit(*.limit))]
    TooLarge { limit: usize },
    #[error("line {line}: longer than {}", format_limit(*.limit))]
    LineTooLong { line: u64, limit: usize },
    #[error("line {line}: not UTF-8 text; save the file as UTF-8")]
    NotUtf8 { line: u64 },
    #[error("line {line}: has invalid UTF-16, or the replacement character U+FFFD")]
    NotUtf16 { line: u64 },
    #[error("line {line}: has a NUL byte, as UTF-16 without a byte order mark does; save the file as UTF-8")]
    Nul { line: u64 },
    #[error("line {line}: has a carriage return without a line feed; save the file with LF or CRLF")]
    CarriageReturn { line: u64 },
}

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

fn format_limit(bytes: usize) -> String {
    if bytes < 1 << 20 { format!("{} KiB", bytes >> 10) } else { format!("{} MiB", bytes >> 20) }
}

/// Reads a text file of at most `limit` bytes. Every line of the result ends with `\n`.
///
/// # Errors
/// Fails if the file is unreadable, too large or not text.
pub fn read_file(path: &Path, limit: usize) -> io::Result<String> {
    read(File::open(path)?, limit)
}

/// Like [`read_file`], for any input.
///
/// # Errors
/// Fails if the input is unreadable, too large or not text.
pub fn read(input: impl Read, limit: usize) -> io::Result<String> {
    let mut text = String::new();
    for line in lines_within(input, limit)? {
        text.push_str(line?.text()?);
        text.push('\n');
    }
    Ok(text)
}

/// Reads a password, without blank lines and without its final line break. Spaces are part of it.
///
/// # Errors
/// Fails if the input is unreadable, larger than [`MAX_SECRET_BYTES`] or not text.
pub fn read_password(input: impl Read) -> io::Result<String> {
    let text = read(input, MAX_SECRET_BYTES)?;
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    Ok(lines.join("\n"))
}

/// Reads a PEM file. The comments between its sections may have any encoding.
///
/// # Errors
/// Fails if the file is unreadable or larger than [`MAX_FILE_BYTES`].
pub fn read_pem_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    for line in lines_within(File::open(path)?, MAX_FILE_BYTES)? {
        content.extend(line?.bytes);
        content.push(b'\n');
    }
    Ok(content)
}

/// Returns the lines of an input whose total size is limited.
fn lines_within(input: impl Read, limit: usize) -> io::Result<Lines<'static>> {
    let mut content = Vec::new();
    if input.take(limit as u64 + 1).read_to_end(&mut content)? > limit {
        return Err(TextError::TooLarge { limit }.into());
    }
    Lines::new(io::Cursor::new(content), usize::MAX)
}

/// A line without its line ending.
#[derive(Debug)]
pub struct Line {
    /// The first line has the number 1.
    pub number: u64,
    /// The content, which [`Self::text`] checks.
    pub bytes: Vec<u8>,
}

impl Line {
    /// Returns whether the line has nothing but spaces and tabs.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.bytes.iter().all(u8::is_ascii_whitespace)
    }

    /// Returns the line as text.
    ///
    /// # Errors
    /// Fails if the file has another encoding, or ends its lines with carriage returns alone.
    pub fn text(&self) -> io::Result<&str> {
        self.text_from(0)
    }

    /// Like [`Self::text`], for a line whose first `start` bytes need not be text.
    ///
    /// # Errors
    /// As for [`Self::text`].
    pub fn text_from(&self, start: usize) -> io::Result<&str> {
        let line = self.number;
        let rest = self.bytes.get(start..).unwrap_or_default();
        if rest.contains(&0) {
            return Err(TextError::Nul { line }.into());
        }
        if self.bytes.contains(&b'\r') {
            return Err(TextError::CarriageReturn { line }.into());
        }
        str::from_utf8(rest).map_err(|_| TextError::NotUtf8 { line }.into())
    }
}

/// Returns the lines of an input of any size. Stop reading after an error.
///
/// Waits for the first three bytes, which may be a byte order mark.
pub fn lines<'a>(
    input: impl Read + 'a,
    max_line_bytes: usize,
) -> Box<dyn Iterator<Item = io::Result<Line>> + 'a> {
    match Lines::new(input, max_line_bytes) {
        Ok(lines) => Box::new(lines),
        Err(error) => Box::new(std::iter::once(Err(error))),
    }
}

/// The iterator of [`lines`], for a caller that changes the limit.
pub struct Lines<'a> {
    input: BufReader<Box<dyn Read + 'a>>,
    is_utf16: bool,
    max_line_bytes: usize,
    lines_read: u64,
}

impl<'a> Lines<'a> {
    /// Starts to read `input`.
    ///
    /// # Errors
    /// Fails if its first bytes are unreadable.
    pub fn new(mut input: impl Read + 'a, max_line_bytes: usize) -> io::Result<Self> {
        let mut start = Vec::new();
        input.by_ref().take(BYTE_ORDER_MARK.len() as u64).read_to_end(&mut start)?;
        let is_utf16 = Encoding::for_bom(&start).is_some_and(|(encoding, _)| encoding != UTF_8);
        // A terminal reports the end of its input only once.
        let has_ended = start.len() < BYTE_ORDER_MARK.len();
        let rest = input.take(if has_ended { 0 } else { u64::MAX });
        let input = io::Cursor::new(start).chain(rest);
        let decoded = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
        let decoded: Box<dyn Read + 'a> = Box::new(decoded);
        Ok(Lines {
            input: BufReader::with_capacity(READ_BYTES, decoded),
            is_utf16,
            max_line_bytes,
            lines_read: 0,
        })
    }

    /// Sets the limit for the following lines.
    pub fn set_max_line_bytes(&mut self, bytes: usize) {
        self.max_line_bytes = bytes;
    }

    fn read_line(&mut self) -> io::Result<Option<Line>> {
        let number = self.lines_read + 1;
        let mut bytes = Vec::new();
        // Allow for the line feed, plus one byte to detect an overlong line.
        let limit = (self.max_line_bytes as u64).saturating_add(2);
        if self.input.by_ref().take(limit).read_until(b'\n', &mut bytes)? == 0 {
            return Ok(None);
        }
        self.lines_read = number;
        bytes.pop_if(|last| *last == b'\n');
        if bytes.len() > self.max_line_bytes {
            return Err(TextError::LineTooLong { line: number, limit: self.max_line_bytes }.into());
        }
        while bytes.pop_if(|last| *last == b'\r').is_some() {}
        // After `cat first second`, the mark of the second file is at the start of a line.
        if bytes.starts_with(BYTE_ORDER_MARK) {
            bytes.drain(..BYTE_ORDER_MARK.len());
        }
        // The decoder reports invalid UTF-16 only by replacing it.
        if self.is_utf16 && String::from_utf8_lossy(&bytes).contains(char::REPLACEMENT_CHARACTER) {
            return Err(TextError::NotUtf16 { line: number }.into());
        }
        Ok(Some(Line { number, bytes }))
    }
}

impl Iterator for Lines<'_> {
    type Item = io::Result<Line>;

    fn next(&mut self) -> Option<io::Result<Line>> {
        self.read_line().transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn marks_and_line_endings_do_not_change_the_text() {
        for saved in [
            "é\n🚚".into(),
            "\u{feff}é\r\n🚚\r\n".into(),
            "\u{feff}é\r\r\n\u{feff}🚚\n".into(),
            utf16("\u{feff}é\r\n🚚\r\n", u16::to_le_bytes),
            utf16("\u{feff}é\n🚚", u16::to_be_bytes),
        ] {
            assert_eq!(read(saved.as_slice(), 1 << 10).unwrap(), "é\n🚚\n", "{saved:?}");
        }
    }

    #[test]
    fn other_input_is_refused_with_its_cause_and_line() {
        let marked = utf16("\u{feff}a\nb", u16::to_le_bytes);
        for (saved, expected) in [
            (b"a\ncaf\xe9".to_vec(), "line 2: not UTF-8"),
            (b"\xef\xbb\xbfa\ncaf\xe9".to_vec(), "line 2: not UTF-8"),
            (b"a\rb\r".to_vec(), "line 1: has a carriage return"),
            (utf16("a\nb", u16::to_le_bytes), "line 1: has a NUL byte"),
            ([marked.as_slice(), b"\x00\xd8c\x00"].concat(), "line 2: has invalid UTF-16"),
            ([marked.as_slice(), b"c"].concat(), "line 2: has invalid UTF-16"),
        ] {
            let error = read(saved.as_slice(), 1 << 10).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{saved:?}: {error}");
        }
    }

    #[test]
    fn a_password_keeps_its_spaces_but_not_blank_lines() {
        assert_eq!(read_password(&b"\xef\xbb\xbf a b \r\n  \r\n"[..]).unwrap(), " a b ");
    }

    #[test]
    fn endless_input_is_refused_at_the_limit() {
        let error = read(io::repeat(b'\n'), MAX_SECRET_BYTES).unwrap_err();
        assert_eq!(error.to_string(), "larger than the limit of 64 KiB");
        let error = lines(io::repeat(b'x'), 1 << 10).next().unwrap().unwrap_err();
        assert_eq!(error.to_string(), "line 1: longer than 1 KiB");
    }
}
