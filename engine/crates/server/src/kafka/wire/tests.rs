use super::*;

message! {
    request Sent<'a> {
        name: &'a str,
        epoch: i32 [1..] = -1,
        lists: Vec<Vec<bool>>,
    }
    response Answer<'a> {
        name: Option<&'a str>,
        epoch: i8 [1..] = -1,
        first: Records,
        extra: i16 [2.., tag 7],
    }
}

fn read<'a, T: Decode<'a>>(bytes: &'a [u8], version: i16, encoding: Encoding) -> Result<T, Malformed> {
    Reader { version, encoding, ..Reader::new(bytes) }.read()
}

/// Returns a compact length prefix, followed by that many zeros.
fn zeros(count: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    Writer::new(&mut bytes, 0, Encoding::Compact).length(Some(count));
    bytes.resize(bytes.len() + count, 0);
    bytes
}

#[test]
fn a_missing_field_has_its_default_and_tagged_fields_are_skipped() {
    let old: Sent<'_> = read(b"\0\x01t\0\0\0\0", 0, Encoding::Plain).expect("valid");
    assert_eq!((old.name, old.epoch), ("t", -1));
    let two = b"\x03\x02t\0\0\0\x05\x01\x01\x09\x02xy\x02u\0\0\0\x06\x01\0";
    let new: Vec<Sent<'_>> = read(two, 1, Encoding::Compact).expect("valid");
    assert_eq!([(new[0].name, new[0].epoch), (new[1].name, new[1].epoch)], [("t", 5), ("u", 6)]);
    for length in 0..two.len() {
        assert!(read::<Vec<Sent<'_>>>(&two[..length], 1, Encoding::Compact).is_err(), "cut at {length}");
    }
}

#[test]
fn a_response_has_the_fields_of_its_version_and_a_gap_for_records() {
    let write = |version, encoding| {
        let mut out = Vec::new();
        let mut writer = Writer::new(&mut out, version, encoding);
        Answer { first: Records { bytes: 200 }, extra: 3, ..Answer::default() }.encode(&mut writer);
        let gaps = writer.into_gaps();
        (out, gaps)
    };
    assert_eq!(write(0, Encoding::Plain), (vec![0xff, 0xff, 0, 0, 0, 200], vec![(6, 200)]));
    assert_eq!(write(1, Encoding::Compact), (vec![0, 0xff, 201, 1, 0], vec![(4, 200)]));
    assert_eq!(write(2, Encoding::Compact), (vec![0, 0xff, 201, 1, 1, 7, 2, 0, 3], vec![(4, 200)]));
}

#[test]
fn the_arrays_of_a_request_share_one_limit() {
    let lists = |count| [vec![3], zeros(count), zeros(count)].concat();
    assert!(read::<Vec<Vec<bool>>>(&lists(ELEMENTS_ALLOWED / 2 - 1), 0, Encoding::Compact).is_ok());
    assert!(read::<Vec<Vec<bool>>>(&lists(ELEMENTS_ALLOWED / 2), 0, Encoding::Compact).is_err());
}

#[test]
fn every_string_fits_the_plain_encoding() {
    assert!(read::<&str>(&zeros(STRING_BYTES_MAX), 0, Encoding::Compact).is_ok());
    assert!(read::<&str>(&zeros(STRING_BYTES_MAX + 1), 0, Encoding::Compact).is_err());
    let mut out = Vec::new();
    "é".repeat(STRING_BYTES_MAX).encode(&mut Writer::new(&mut out, 0, Encoding::Plain));
    assert_eq!(read::<&str>(&out, 0, Encoding::Plain).map(str::len), Ok(STRING_BYTES_MAX - 1));
}
