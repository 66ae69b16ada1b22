#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    simulate_containers::fuzz::new_host(bytes);
});
