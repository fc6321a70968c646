//! The blocks of a layer file. Each block can be found, checked and decoded independently.
//!
//! ```text
//!   magic, 16 | offset u32 | length u32 | XXH3 u64 | zstd frame of whole entries
//!   └──── a skippable frame (RFC 8878 section 3.1.2) ────┘
//! ```
//!
//! Any zstd decoder skips the headers, so older releases that do not know about blocks read the same entries.

use std::io;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const ZSTD_LEVEL: i32 = 1;
/// The magic number of a skippable frame, and the length of its content.
const MAGIC: &[u8; 8] = b"\x5b\x2a\x4d\x18\x10\0\0\0";
const HEADER_BYTES: usize = MAGIC.len() + 16;

/// The checksum covers the file name and the offset. This rejects a misplaced block, and one that is embedded in a stored value.
fn checksum(name: &str, offset: u32, frame: &[u8]) -> u64 {
    xxh3_64_with_seed(frame, xxh3_64(name.as_bytes()) ^ u64::from(offset))
}

/// Compresses encoded entries, and appends them as a block to `file`, whose name is `name`.
pub(super) fn append(file: &mut Vec<u8>, name: &str, encoded: &[u8]) -> io::Result<()> {
    let frame = zstd::bulk::compress(encoded, ZSTD_LEVEL)?;
    let (offset, length) = (u32::try_from(file.len()).map_err(io::Error::other)?, u32::try_from(frame.len()).map_err(io::Error::other)?);
    file.extend_from_slice(MAGIC);
    file.extend(offset.to_le_bytes());
    file.extend(length.to_le_bytes());
    file.extend(checksum(name, offset, &frame).to_le_bytes());
    file.extend(frame);
    Ok(())
}

/// Parses the block at the start of `bytes`. If it is intact, returns the offset at which it was written, and its frame.
fn parse<'a>(bytes: &'a [u8], name: &str) -> Option<(usize, &'a [u8])> {
    let (offset, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let (offset, frame) = (u32::from_le_bytes(*offset), rest.get(..u32::from_le_bytes(*length) as usize)?);
    (checksum(name, offset, frame) == u64::from_le_bytes(*sum)).then_some((offset as usize, frame))
}

/// Returns the intact frames of a damaged file, in order. `written_bytes` is its original size. `None` marks a run of lost blocks.
pub(super) fn intact_frames<'a>(bytes: &'a [u8], name: &str, written_bytes: u64) -> Vec<Option<&'a [u8]>> {
    let (mut frames, mut at, mut expected) = (Vec::new(), 0, 0);
    while at < bytes.len() {
        let Some((offset, frame)) = parse(&bytes[at..], name).filter(|(offset, _)| *offset >= expected) else {
            at += 1;
            continue;
        };
        frames.extend((offset > expected).then_some(None));
        frames.push(Some(frame));
        (at, expected) = (at + HEADER_BYTES + frame.len(), offset + HEADER_BYTES + frame.len());
    }
    frames.extend(((expected as u64) < written_bytes).then_some(None));
    frames
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> Vec<u8> {
        let mut file = Vec::new();
        [b"a", b"b", b"c"].iter().for_each(|block| append(&mut file, "name", *block).expect("compressed"));
        file
    }

    /// The content of each intact block, and a dash for each gap.
    fn salvaged(bytes: &[u8], name: &str) -> String {
        let frames = intact_frames(bytes, name, file().len() as u64).into_iter();
        let blocks = frames.flat_map(|frame| frame.map_or(vec![b'-'], |frame| zstd::decode_all(frame).expect("intact")));
        blocks.map(char::from).collect()
    }

    #[test]
    fn a_plain_zstd_decoder_reads_all_blocks() {
        assert_eq!(zstd::decode_all(file().as_slice()).expect("decoded"), b"abc");
    }

    #[test]
    fn damage_to_any_byte_loses_only_its_block() {
        let (whole, block_bytes) = (file(), file().len() / 3);
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            assert_eq!(salvaged(&flipped, "name"), ["-bc", "a-c", "ab-"][at / block_bytes], "{at}");
            assert_eq!(salvaged(&whole[..at], "name"), ["-", "a-", "ab-"][at / block_bytes], "{at}");
        }
        assert_eq!(salvaged(&[&whole[..block_bytes], &whole[2 * block_bytes..]].concat(), "name"), "a-c");
        assert_eq!(salvaged(&whole.repeat(2), "name"), "abc");
        assert_eq!(salvaged(&whole, "another name"), "-");
    }
}
