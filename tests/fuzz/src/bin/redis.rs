//! Dumps of Redis and Valkey: any records are entries or an error, and nothing follows an error.

#![no_main]

use std::io::Cursor;

use kv_dumps::redis::Reader;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (bool, &[u8])| {
    let header = if input.0 { b"REDIS0015" } else { b"VALKEY082" };
    // Zeros where the checksum would be say that there is none.
    let dump = [header, input.1, &[0xff], &[0; 8]].concat();
    if let Ok(mut reader) = Reader::new(Cursor::new(dump)) {
        let _ = reader.by_ref().last();
        assert!(reader.next().is_none());
    }
});
