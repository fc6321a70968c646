//! The libFuzzer entry point of [`isochrone_fuzz::peer_message`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::peer_message(input);
});
