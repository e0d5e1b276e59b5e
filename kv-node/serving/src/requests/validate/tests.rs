use super::*;

#[test]
fn a_call_is_answered_a_little_before_its_caller_gives_up() {
    let table = [(5000, 4950), (500, 450), (100, 90), (10, 8), (2, 0), (0, 0)];
    for (gives_up, answered) in table {
        assert_eq!(due(Duration::from_millis(gives_up)), Duration::from_millis(answered));
    }
}

#[test]
fn grpc_timeouts_are_parsed_according_to_the_specification() {
    let read = |text: &str| grpc_timeout(Some(text.as_bytes()));
    assert_eq!(grpc_timeout(None), GrpcTimeout::Absent);
    assert_eq!(read("5S"), GrpcTimeout::Given(Duration::from_secs(5)));
    assert_eq!(read("250m"), GrpcTimeout::Given(Duration::from_millis(250)));
    assert_eq!(read("99999999H"), GrpcTimeout::Given(Duration::from_secs(99_999_999 * 3600)));
    for malformed in ["", "S", "5", "5s", "123456789S", "-1S", "+1S"] {
        assert_eq!(read(malformed), GrpcTimeout::Malformed, "{malformed}");
    }
}
