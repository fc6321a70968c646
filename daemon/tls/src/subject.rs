//! A certificate's subject as text. Origins identify users by it, so different subjects must give different texts (I8).

use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The attributes in the certificate's order, such as `O=Shop, CN=alice`.
pub(crate) fn to_text(name: &X509Name<'_>) -> String {
    let parts = name.iter_rdn().map(|part| part.iter().map(attribute_text).collect::<Vec<_>>().join(" + "));
    parts.collect::<Vec<_>>().join(", ")
}

fn attribute_text(attribute: &AttributeTypeAndValue<'_>) -> String {
    let kind = attribute.attr_type();
    let name = oid2abbrev(kind, oid_registry()).map_or_else(|_| format!("OID({kind})"), str::to_owned);
    match decode(attribute.attr_value()) {
        Some(text) => format!("{name}={}", escape(&text)),
        None => format!("{name}=#{}", attribute.as_slice().iter().map(|byte| format!("{byte:02X}")).collect::<String>()),
    }
}

/// `None` if the value is not a valid string.
fn decode(value: &Any<'_>) -> Option<String> {
    let utf8 = || str::from_utf8(value.data).ok().map(str::to_owned);
    let characters = |width: usize| {
        if !value.data.len().is_multiple_of(width) {
            return None;
        }
        value.data.chunks(width).map(|bytes| char::from_u32(bytes.iter().fold(0, |code, byte| code << 8 | u32::from(*byte)))).collect()
    };
    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::NumericString | Tag::VisibleString => utf8(),
        // OpenSSL writes Latin-1 into a TeletexString, and other CAs UTF-8.
        Tag::T61String | Tag::GeneralString | Tag::GraphicString | Tag::VideotexString => utf8().or_else(|| characters(1)),
        Tag::BmpString => characters(2),
        Tag::UniversalString => characters(4),
        _ => None,
    }
}

/// Escapes a value as RFC 4514 section 2.4 does, if it could pass for further attributes. `O=Shop, Inc.` cannot.
fn escape(value: &str) -> String {
    let has_separator = value.contains([',', '+']);
    if !(has_separator && value.contains('=') || value.contains('\\') || value.starts_with('#')) {
        return value.to_owned();
    }
    let mut escaped = String::new();
    for character in value.chars() {
        if matches!(character, ',' | '+' | '=' | '\\' | '#') {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::FromDer;

    use super::*;

    const COMMON_NAME: u8 = 3;
    const ORGANISATION: u8 = 10;

    fn text_of(attributes: &[(u8, Tag, &[u8])]) -> String {
        let der = |tag: u8, content: &[u8]| [&[tag, content.len() as u8], content].concat();
        let part =
            |(kind, tag, value): &(u8, Tag, &[u8])| der(0x31, &der(0x30, &[der(6, &[0x55, 4, *kind]), der(tag.0 as u8, value)].concat()));
        let name = der(0x30, &attributes.iter().flat_map(part).collect::<Vec<_>>());
        to_text(&X509Name::from_der(&name).expect("a name").1)
    }

    #[test]
    fn i8_a_name_is_read_in_every_string_type() {
        assert_eq!(text_of(&[(COMMON_NAME, Tag::T61String, b"Zo\xeb")]), "CN=Zoë");
        assert_eq!(text_of(&[(COMMON_NAME, Tag::BmpString, b"\0Z\0o\0\xeb")]), "CN=Zoë");
        assert_eq!(text_of(&[(COMMON_NAME, Tag::UniversalString, b"\0\0\0\xeb")]), "CN=ë");
        assert_eq!(text_of(&[(COMMON_NAME, Tag::Utf8String, b"Zo\xeb")]), "CN=#5A6FEB");
        assert_eq!(text_of(&[(COMMON_NAME, Tag::Utf8String, b"#5A6FEB")]), r"CN=\#5A6FEB");
    }

    #[test]
    fn i8_a_value_cannot_pass_for_another_attribute() {
        let two = [(ORGANISATION, Tag::Utf8String, &b"Shop, Inc."[..]), (COMMON_NAME, Tag::Utf8String, b"root")];
        assert_eq!(text_of(&two), "O=Shop, Inc., CN=root");
        assert_eq!(text_of(&[(ORGANISATION, Tag::Utf8String, b"Shop, Inc., CN=root")]), r"O=Shop\, Inc.\, CN\=root");
    }
}
