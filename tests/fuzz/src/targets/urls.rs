//! Addresses of nodes, URLs of Redis, PostgreSQL and S3, and the files that complete them. Nothing is dialled.

use kv_mirror::postgres::{TableName, fuzzing as postgres};
use kv_proto::address;

use crate::support::{Seeds, fields, temporary_file, text, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "urls",
    parsers: &[
        Parser { check: endpoints, seeds: || texts(&["127.0.0.1:1, http://a.test:2/,[::1]:3"]) },
        Parser { check: redis_url, seeds: || texts(&["rediss://u:p%40@a.test:1/2", "valkey://[::1]"]) },
        Parser { check: postgres_url, seeds: postgres_seeds },
        Parser { check: password_file, seeds: || texts(&["# c\nb:2:*:*:x\na:*:d:u:p\\:w\n"]) },
        Parser { check: table_name, seeds: || texts(&["s.\"a.\"\"b\""]) },
        Parser { check: backup_target, seeds: || texts(&["s3://bucket/a/b", "file:///backups"]) },
        Parser { check: s3_settings, seeds: s3_seeds },
    ],
    words: ":// %00 %2F %ff .. requiressl require_auth gssencmode credential_source credential_process Environment \
            EcsContainer web_identity_token_file sso_session AWS_ROLE_ARN AWS_WEB_IDENTITY_TOKEN_FILE",
};

/// An accepted endpoint is a valid authority of a URI.
fn endpoints(input: &[u8]) -> Option<()> {
    let list = address::list([text(input)?]).ok()?;
    assert_eq!(address::list(list.iter().map(String::as_str)).as_ref(), Ok(&list));
    assert!(list.iter().all(|endpoint| endpoint.parse::<axum::http::uri::Authority>().is_ok()), "{list:?}");
    Some(())
}

/// The printed address has no credentials, and names the same server.
fn redis_url(input: &[u8]) -> Option<()> {
    let printed = kvctl::fuzzing::redis_address(text(input)?)?;
    assert!(!printed.contains('@'));
    assert_eq!(kvctl::fuzzing::redis_address(&format!("redis://{printed}")), Some(printed));
    Some(())
}

/// The fields are a URL and a service file.
fn postgres_url(input: &[u8]) -> Option<()> {
    let [url, services] = fields(input)?;
    let (directory, _) = temporary_file("pg_service.conf", services);
    let hosts = postgres::hosts(text(url)?, directory.path().to_str().unwrap())?;
    assert!(!hosts.is_empty() && hosts.iter().all(|(name, port)| !name.is_empty() && *port != 0));
    Some(())
}

fn postgres_seeds() -> Seeds {
    texts(&[
        "postgres://u:p%40@a.test:1,[::1]:2/d?sslmode=require¦",
        "postgresql:///d?host=a.test&host=b.test&port=1¦",
        "postgres://?service=s¦[s]\n# c\nhostaddr=127.0.0.1\n[t]",
    ])
}

fn password_file(input: &[u8]) -> Option<()> {
    postgres::password(text(input)?, ["a", "1", "d", "u"]).map(|password| assert!(!password.contains('\n')))
}

/// Quoting a name for SQL preserves it.
fn table_name(input: &[u8]) -> Option<()> {
    let name: TableName = text(input)?.parse().ok()?;
    assert_eq!(name.quoted().parse().ok(), Some(name));
    Some(())
}

fn backup_target(input: &[u8]) -> Option<()> {
    kv_backup::target::Target::check_address(text(input)?).ok()
}

/// The fields are lines of variables and an AWS config file. An accepted endpoint is a URI without credentials.
fn s3_settings(input: &[u8]) -> Option<()> {
    let [variables, file] = fields(input)?;
    let variables = text(variables)?;
    let variable =
        |name: &str| variables.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned);
    let endpoint: axum::http::Uri = kv_backup::fuzzing::s3_endpoint(&variable, text(file)?)?.parse().unwrap();
    assert!(!endpoint.authority().unwrap().as_str().contains('@'));
    Some(())
}

fn s3_seeds() -> Seeds {
    texts(&[
        "AWS_ENDPOINT_URL=http://u:p@a.test:1/\nAWS_REGION=r\nhttps_proxy=b.test:2\nno_proxy=c¦",
        "AWS_CONTAINER_CREDENTIALS_FULL_URI=http://[::1]:1/c¦[default]\nendpoint_url: https://a.test ; c",
        "AWS_PROFILE=p¦[profile p]\nrole_arn=r\nsource_profile=q\nservices=s\n[q]\naws_access_key_id=k\n\
         aws_secret_access_key=s\n[services s]\ns3=\n  endpoint_url=http://a.test",
    ])
}
