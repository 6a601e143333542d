//! Makes text safe for a terminal. File names and errors come from other people and other machines.

/// Returns `text` with an escape such as `\u{1b}` for each character that a terminal would obey, except for line
/// feeds and tabs.
pub(crate) fn printable(text: &str) -> String {
    escape(text, |character| is_command(character) && !matches!(character, '\n' | '\t'))
}

/// Like [`printable`], for text that must stay in its line and column.
pub(super) fn printable_cell(text: &str) -> String {
    escape(text, is_command)
}

/// Returns whether `character` is a control character, or reverses the text after it (Unicode Standard Annex 9).
fn is_command(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(text: &str, needs_escape: fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if needs_escape(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}
