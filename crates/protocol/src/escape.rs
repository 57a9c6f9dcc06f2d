//! Makes untrusted text safe for terminals and logs.

/// Escapes control, bidirectional and invisible characters as `\u{1b}`.
///
/// Names come from clients and could otherwise inject terminal escape sequences. A joiner inside an
/// emoji or a Persian word is part of the text, and stays.
pub fn escaped(text: &str) -> String {
    if !has_hidden(text) {
        return text.to_owned();
    }
    let can_be_joined = |character: char| character >= '\u{600}' && !is_hidden(character);
    let mut shown = String::with_capacity(text.len());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let joins = matches!(character, '\u{200c}' | '\u{200d}')
            && shown.ends_with(can_be_joined)
            && characters.peek().copied().is_some_and(can_be_joined);
        if is_hidden(character) && !joins {
            shown.extend(character.escape_default());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// Like [`escaped`], but keeps line feeds and tabs, for text that is already laid out.
pub fn escaped_lines(text: &str) -> String {
    let escape_line = |line: &str| Vec::from_iter(line.split('\t').map(escaped)).join("\t");
    Vec::from_iter(text.split('\n').map(escape_line)).join("\n")
}

/// Like [`escaped`], but uses JSON escapes. In valid JSON these characters occur only in strings.
pub fn json_escaped(document: &str) -> String {
    if !has_hidden(document) {
        return document.to_owned();
    }
    let mut shown = String::with_capacity(document.len());
    for character in document.chars() {
        let is_layout = matches!(character, '\n' | '\t' | '\r');
        if !is_layout && is_hidden(character) {
            let mut units = [0; 2];
            for unit in character.encode_utf16(&mut units) {
                shown.push_str(&format!("\\u{unit:04x}"));
            }
        } else {
            shown.push(character);
        }
    }
    shown
}

fn has_hidden(text: &str) -> bool {
    // Unlike `all`, this checks many bytes with one instruction.
    let is_printable_ascii = text.bytes().fold(true, |so_far, byte| so_far & matches!(byte, b' '..=b'~'));
    !is_printable_ascii && text.contains(is_hidden)
}

fn is_hidden(character: char) -> bool {
    character.is_control() || is_invisible(character)
}

fn is_invisible(character: char) -> bool {
    matches!(character,
        '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
        | '\u{2060}'..='\u{2069}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_control_and_invisible_characters() {
        assert_eq!(escaped("m\u{1b}[31m\n\u{9b}2J\u{202e}x주문"), "m\\u{1b}[31m\\n\\u{9b}2J\\u{202e}x주문");
        assert_eq!(json_escaped("{\"a\": \"\u{9b}\u{202e}é\"}\n"), "{\"a\": \"\\u009b\\u202eé\"}\n");
        for joined in ["👩\u{200d}💻", "می\u{200c}روم"] {
            assert_eq!(escaped(joined), joined);
        }
        assert_eq!(escaped("a\u{200d}b 💻\u{200d}"), "a\\u{200d}b 💻\\u{200d}");
        let same = |text: &str| {
            let shown: serde_json::Value = serde_json::from_str(&json_escaped(text)).unwrap();
            assert_eq!(shown, serde_json::from_str::<serde_json::Value>(text).unwrap());
        };
        same("[\"\u{7f}\u{e0041}\u{200b}\"]");
    }
}
