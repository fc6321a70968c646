//! Text as editors, shells and web pages leave it, made what parsers of TOML and JSON take.
//!
//! ```text
//!   bytes ──decode, Transcoder──> UTF-8 without a byte order mark ──plain_syntax──> no code fences, no-break spaces or curly quotes around its values
//! ```
//!
//! Nothing is guessed: an 8-bit encoding is refused with its line, what stands in quotes is never changed, and lines keep their numbers.

mod encoding;
mod syntax;

pub use encoding::{NotUnicode, Transcoder, decode};
pub use syntax::{is_blank, plain_syntax, trim};
