//! Reads and assigns the public types that 0.1.2 added or changed. It is compiled, and never run.

use std::time::SystemTime;

use kv_client::{Entry, KeyPart, ScanPage};

fn main() {}

fn is<T>(value: T) -> T {
    value
}

fn field<T>(_: &mut T) {}

fn key_part(today: KeyPart<'_>) -> KeyPart<'_> {
    match today {
        KeyPart::String(inner) => KeyPart::String(is::<&str>(inner)),
        KeyPart::Integer(inner) => KeyPart::Integer(is::<i128>(inner)),
        KeyPart::Time(inner) => KeyPart::Time(is::<SystemTime>(inner)),
        other => other,
    }
}

fn key_parts<'a>(text: &'a str, string: &'a String, time: SystemTime) {
    let _: [KeyPart<'a>; 3] = [text.into(), string.into(), time.into()];
    let _: [KeyPart<'a>; 5] = [0_u8.into(), 0_u16.into(), 0_u32.into(), 0_u64.into(), 0_usize.into()];
    let _: [KeyPart<'a>; 5] = [0_i8.into(), 0_i16.into(), 0_i32.into(), 0_i64.into(), 0_isize.into()];
}

fn scan_page(today: &mut ScanPage) {
    field::<Vec<Entry>>(&mut today.entries);
    field::<Option<String>>(&mut today.cursor);
}
