//! The libFuzzer entry point of [`isochrone_fuzz::proxy_protocol`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::proxy_protocol(input);
});
