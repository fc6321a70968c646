//! Access to the frame filter for the fuzz targets in `tests/fuzz`. Not a stable API.

use bytes::Bytes;

use super::first_frame::FirstFrame;
use super::frames::FrameFilter;

/// Filters a request or a unidirectional stream in reads of `read_size`. Returns what h3 gets, and whether the stream may end there.
/// `None`: its frames exceed `bytes_max`.
#[must_use]
pub fn filter_stream(bytes: &[u8], read_size: usize, is_request: bool, bytes_max: u64) -> Option<(Vec<u8>, bool)> {
    let (mut filter, mut first) = match is_request {
        true => (FrameFilter::of_request(bytes_max), FirstFrame::of_request()),
        false => (FrameFilter::of_unidirectional(bytes_max), FirstFrame::default()),
    };
    let mut output = Vec::new();
    for read in bytes.chunks(read_size) {
        filter.take(Bytes::copy_from_slice(read));
        while let Some(piece) = filter.next_output().ok()? {
            output.extend(first.pass(piece).unwrap_or_default());
        }
    }
    Some((output, filter.is_between_frames()))
}
