//! Escaping for log lines, so that a client's bytes can neither forge a line nor control the terminal that shows it.

use std::fmt::Write as _;

/// Writes `"`, `\` and every byte that is not printable ASCII as `\xHH`, as nginx does.
pub(crate) fn escape_text(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b' '..=b'~' if byte != b'"' && byte != b'\\' => escaped.push(char::from(byte)),
            _ => _ = write!(escaped, "\\x{byte:02X}"),
        }
    }
    escaped
}

/// Writes DEL and all non-ASCII characters of a JSON text as `\uHHHH`. The values stay the same. `serde_json` escapes only what JSON
/// requires, which leaves C1 controls, line separators and bidirectional overrides.
pub(super) fn escape_json(json: String) -> String {
    if json.bytes().all(|byte| byte < 0x7f) {
        return json;
    }
    let mut escaped = String::with_capacity(json.len() * 2);
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte < 0x7f => escaped.push(char::from(byte)),
            _ => _ = write!(escaped, "\\u{unit:04x}"),
        }
    }
    escaped
}
