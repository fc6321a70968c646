//! A tolerant parser for certificates and keys in PEM files (RFC 7468).
//!
//! It accepts a byte order mark, UTF-16, any line endings or none, and the literal `\n` found in environment variables and pasted secrets.
//! Errors never include the file's contents, which may be secret.
//!
//! ```text
//!   bytes ──> text ──> -----BEGIN label----- ... -----END label----- ──> base64 without whitespace ──> DER
//! ```

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// Why a file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PemFault {
    /// The file has no `-----BEGIN` line.
    #[error("not a PEM file: it has no `-----BEGIN` line")]
    None,
    /// The file has only sections of other types.
    #[error("it contains no {wanted}, only: {found}")]
    Missing {
        /// The expected type of section.
        wanted: &'static str,
        /// The types of the sections in the file.
        found: String,
    },
    /// The private key is encrypted with a passphrase.
    #[error(
        "the private key is encrypted, and the daemon cannot prompt for a passphrase: decrypt it with `openssl pkey -in KEY -out PLAIN`"
    )]
    Encrypted,
    /// A section is truncated.
    #[error("its {0} is truncated: there is no `-----END` line")]
    BrokenOff(String),
    /// A section's body is not valid base64.
    #[error("its {0} is not valid base64")]
    Damaged(String),
}

/// One `BEGIN` to `END` section of a file.
struct PemSection<'a> {
    label: &'a str,
    body: &'a str,
}

/// Parses all certificates in a file. There must be at least one.
///
/// # Errors
/// [`PemFault`] for the first problem found.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemFault> {
    let text = decode_text(file);
    let sections = sections(&text)?;
    let wanted = |section: &&PemSection<'_>| matches!(section.label, "CERTIFICATE" | "X509 CERTIFICATE" | "TRUSTED CERTIFICATE");
    let found = sections.iter().filter(wanted).map(|section| section.der().map(CertificateDer::from)).collect::<Result<Vec<_>, _>>()?;
    if found.is_empty() { Err(missing("certificate", &sections)) } else { Ok(found) }
}

/// Parses the first private key in a file.
///
/// # Errors
/// [`PemFault`] if there is none, or it cannot be parsed.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, PemFault> {
    let text = decode_text(file);
    let sections = sections(&text)?;
    let key = sections.iter().find(|section| section.label.ends_with("PRIVATE KEY")).ok_or_else(|| missing("private key", &sections))?;
    if key.label.starts_with("ENCRYPTED") || key.body.contains("ENCRYPTED") {
        return Err(PemFault::Encrypted);
    }
    let der = key.der()?;
    match key.label {
        "PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs8(der.into())),
        "RSA PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs1(der.into())),
        "EC PRIVATE KEY" => Ok(PrivateKeyDer::Sec1(der.into())),
        _ => Err(missing("private key of a supported type", &sections)),
    }
}

impl PemSection<'_> {
    fn der(&self) -> Result<Vec<u8>, PemFault> {
        let body = self.body.replace("\\r", "").replace("\\n", "");
        let encoded: String = body.chars().filter(|character| !character.is_whitespace() && *character != '\u{feff}').collect();
        STANDARD.decode(encoded).ok().filter(|der| !der.is_empty()).ok_or_else(|| PemFault::Damaged(name(self.label)))
    }
}

fn missing(wanted: &'static str, sections: &[PemSection<'_>]) -> PemFault {
    let labels: Vec<_> = sections.iter().map(|section| name(section.label)).collect();
    PemFault::Missing { wanted, found: labels.join(", ") }
}

/// A label as shown in error messages. A malformed label could contain secret data, so it is not shown.
fn name(label: &str) -> String {
    let is_label = label.len() <= 40 && label.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b' ');
    if is_label { label.to_ascii_lowercase() } else { "unrecognised section".to_owned() }
}

fn sections(text: &str) -> Result<Vec<PemSection<'_>>, PemFault> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find(BEGIN) {
        let after = &rest[at + BEGIN.len()..];
        let (label, after) = after.split_once(DASHES).ok_or_else(|| PemFault::BrokenOff("first line".to_owned()))?;
        let end = after.find(END).ok_or_else(|| PemFault::BrokenOff(name(label)))?;
        found.push(PemSection { label: label.trim(), body: &after[..end] });
        rest = &after[end + END.len()..];
    }
    if found.is_empty() { Err(PemFault::None) } else { Ok(found) }
}

/// Decodes a file as UTF-16 if it has that byte order mark, and otherwise as UTF-8.
fn decode_text(file: &[u8]) -> Cow<'_, str> {
    let wide = |from: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = file[2..].as_chunks().0.iter().copied().map(from).collect();
        Cow::Owned(String::from_utf16_lossy(&units))
    };
    match file {
        [0xff, 0xfe, ..] => wide(u16::from_le_bytes),
        [0xfe, 0xff, ..] => wide(u16::from_be_bytes),
        _ => String::from_utf8_lossy(file),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pair() -> (String, String) {
        let key = rcgen::KeyPair::generate().expect("a key");
        let certificate = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).and_then(|params| params.self_signed(&key));
        (certificate.expect("a certificate").pem(), key.serialize_pem())
    }

    #[test]
    fn a_file_parses_the_same_however_it_was_saved() {
        let (certificate, key) = pair();
        let clean = (certificates(certificate.as_bytes()).expect("clean"), private_key(key.as_bytes()).expect("clean"));
        let utf16 = |text: &str| [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect::<Vec<u8>>();
        type Form = (&'static str, fn(&str) -> String);
        let forms: [Form; 7] = [
            ("CRLF", |text| text.replace('\n', "\r\n")),
            ("a byte order mark", |text| format!("\u{feff}{text}")),
            ("one line", |text| text.replace('\n', "")),
            ("\\n as two letters", |text| text.replace('\n', "\\n")),
            ("one line with spaces", |text| text.replace('\n', " ")),
            ("indented", |text| text.replace('\n', "\n    ")),
            ("words before and after", |text| format!("subject=CN = a\n{text}and more\n")),
        ];
        for (name, form) in forms {
            assert_eq!(certificates(form(&certificate).as_bytes()).as_ref(), Ok(&clean.0), "{name}");
            assert_eq!(private_key(form(&key).as_bytes()).as_ref(), Ok(&clean.1), "{name}");
        }
        assert_eq!(private_key(&utf16(&key)).as_ref(), Ok(&clean.1));
        assert_eq!(private_key(format!("{certificate}{key}").as_bytes()).as_ref(), Ok(&clean.1), "both in one file");
        assert_eq!(certificates(format!("{certificate}{certificate}").as_bytes()).expect("a chain").len(), 2);
    }

    #[test]
    fn errors_never_include_the_files_contents() {
        let (certificate, key) = pair();
        let secret = key.lines().nth(1).expect("a line");
        let error = |file: String| private_key(file.as_bytes()).expect_err("refused").to_string();
        assert!(error(certificate.clone()).contains("no private key, only: certificate"));
        assert!(certificates(key.as_bytes()).expect_err("refused").to_string().contains("no certificate, only: private key"));
        assert!(error(key.replace("PRIVATE", "ENCRYPTED PRIVATE")).contains("passphrase"));
        let old =
            "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nAAAA\n-----END EC PRIVATE KEY-----\n";
        assert!(error(old.to_owned()).contains("passphrase"));
        assert_eq!(error("hello".to_owned()), PemFault::None.to_string());
        for damaged in [
            key.replace("-----END", "-----"),
            key.replace("KEY-----\n", "KEY"),
            key.replace(secret, &format!("{secret}?")),
            key.replace("BEGIN PRIVATE", "BEGIN"),
        ] {
            assert!(!error(damaged.clone()).contains(&secret[..8]), "{damaged}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(bytes: Vec<u8>, text in "(-----BEGIN |-----END |-----|CERTIFICATE|PRIVATE KEY|[A-Za-z0-9+/=]{0,9}|\n){0,12}") {
            for file in [bytes.as_slice(), text.as_bytes()] {
                let _ = (certificates(file), private_key(file));
            }
        }
    }
}
