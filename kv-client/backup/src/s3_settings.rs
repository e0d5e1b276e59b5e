//! Validates the address of an S3 bucket and the `AWS_` variables. Pure.
//!
//! `object_store` panics when it signs a request whose URL or headers are malformed, so every value that ends up in one is
//! checked here first. Errors never contain a credential.

use object_store::path::Path;
use tonic::codegen::http::Uri;
use url::Url;

/// The region that other stores than Amazon's accept.
const DEFAULT_REGION: &str = "us-east-1";

/// Amazon's limit for old buckets; new ones have at most 63 characters.
const BUCKET_BYTES_MAX: usize = 255;

/// S3 limits keys to 1,024 bytes, of which the names below a target take less than 124.
const PREFIX_BYTES_MAX: usize = 900;

const ENDPOINT_BYTES_MAX: usize = 2048;

/// Splits `BUCKET/PREFIX`, the part of a target after `s3://`. An error is a sentence without its subject.
pub(crate) fn parse_address(address: &str) -> Result<(&str, Path), String> {
    let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
    if bucket.is_empty() {
        return Err("names no bucket: s3://BUCKET/PREFIX".to_owned());
    }
    // Ceph writes the bucket of another tenant as `tenant:bucket`.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':');
    if bucket.len() > BUCKET_BYTES_MAX || !bucket.chars().all(is_allowed) || matches!(bucket, "." | "..") {
        return Err(format!(
            "has an invalid bucket name: use at most {BUCKET_BYTES_MAX} letters, digits, dots, hyphens and underscores"
        ));
    }
    let prefix = prefix.trim_matches('/');
    if prefix.len() > PREFIX_BYTES_MAX {
        return Err(format!("has a prefix of {} bytes: use at most {PREFIX_BYTES_MAX}", prefix.len()));
    }
    Ok((bucket, Path::parse(prefix).map_err(|error| format!("has an invalid prefix: {error}"))?))
}

/// The `AWS_` variables, each valid if it is set.
pub(crate) struct S3Settings {
    pub(crate) access_key_id: Option<String>,
    pub(crate) secret_access_key: Option<String>,
    pub(crate) session_token: Option<String>,
    pub(crate) region: String,
    /// Without a trailing slash. None means Amazon's endpoint for the region.
    pub(crate) endpoint: Option<String>,
}

impl S3Settings {
    /// Reads the variables through `lookup`. A blank variable counts as not set.
    pub(crate) fn read(lookup: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let read = |names: &[&str], check: &dyn Fn(&str) -> Result<(), String>| {
            let mut values = names.iter().filter_map(|name| Some((name, lookup(name)?.trim().to_owned())));
            let first = values.find(|(_, value)| !value.is_empty());
            first.map(|(name, value)| check(&value).map(|()| value).map_err(|why| format!("{name} {why}"))).transpose()
        };
        let endpoint = read(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], &check_endpoint)?;
        let region = read(&["AWS_REGION", "AWS_DEFAULT_REGION"], &|region| check_region(region, endpoint.is_none()))?;
        Ok(Self {
            access_key_id: read(&["AWS_ACCESS_KEY_ID"], &check_credential)?,
            secret_access_key: read(&["AWS_SECRET_ACCESS_KEY"], &check_credential)?,
            session_token: read(&["AWS_SESSION_TOKEN"], &check_credential)?,
            region: region.unwrap_or_else(|| DEFAULT_REGION.to_owned()),
            endpoint: endpoint.map(|endpoint| endpoint.trim_end_matches('/').to_owned()),
        })
    }
}

/// `object_store` parses a request's URL with both `http` and `url`, which accept different hosts and ports.
fn check_endpoint(endpoint: &str) -> Result<(), String> {
    let invalid = |why: &str| format!("{why}: set a URL such as https://s3.example.com or http://minio:9000");
    if endpoint.len() > ENDPOINT_BYTES_MAX {
        return Err(invalid(&format!("is longer than {ENDPOINT_BYTES_MAX} bytes")));
    }
    let scheme = endpoint.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    if !matches!(scheme.as_deref(), Some("http" | "https")) {
        return Err(invalid("does not begin with http:// or https://"));
    }
    if endpoint.contains(['?', '#']) {
        return Err(invalid("has a query or a fragment"));
    }
    let endpoint = endpoint.trim_end_matches('/');
    Url::parse(endpoint).map_err(|error| invalid(&format!("is not a valid URL ({error})")))?;
    endpoint.parse::<Uri>().map_err(|error| invalid(&format!("is not a valid URL ({error})")))?;
    Ok(())
}

/// The region is part of every signature, and without an endpoint also of the host name.
fn check_region(region: &str, is_in_host: bool) -> Result<(), String> {
    let is_valid = if is_in_host {
        region.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            && check_endpoint(&format!("https://s3.{region}.amazonaws.com")).is_ok()
    } else {
        region.chars().all(|c| c.is_ascii_graphic())
    };
    if is_valid { Ok(()) } else { Err(format!("is {region:?}: set the name of a region, such as eu-central-1")) }
}

fn check_credential(credential: &str) -> Result<(), String> {
    if credential.chars().any(|c| c.is_control() || c == char::REPLACEMENT_CHARACTER) {
        return Err("contains a line break, a control character or bytes that are not UTF-8".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<S3Settings, String> {
        S3Settings::read(|name| variables.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn a_malformed_bucket_or_prefix_is_refused() {
        for address in ["b", "my-backups.eu/a/b/", "Old_Bucket/with space/ü?#", "tenant:bucket/p"] {
            assert!(parse_address(address).is_ok(), "{address}");
        }
        for address in ["<bucket>/p", "my backups/p", "b?x", "b#x", "b%zz", "bü", "../p", "b\n", &"b".repeat(256)] {
            assert!(parse_address(address).unwrap_err().contains("invalid bucket name"), "{address}");
        }
        for address in ["b/a//c", "b/../c", "b/a\nb", &format!("b/{}", "p".repeat(901))] {
            assert!(parse_address(address).unwrap_err().contains("prefix"), "{address}");
        }
    }

    #[test]
    fn a_malformed_variable_is_named_and_no_credential_is_shown() {
        let endpoints = [
            "minio:9000",
            "127.0.0.1:9000",
            "ftp://minio",
            "http://",
            "http:///minio",
            "http://mi nio",
            "http://minio:99999",
            "http://minio:port",
            "http://300.1.1.1",
            "http://[::1",
            "http://<host>",
            "http://minio/a b",
            "http://minio?hidden",
            "\"http://minio\"",
        ];
        let endpoints = endpoints.map(|endpoint| ("AWS_ENDPOINT_URL", endpoint));
        let others = [
            ("AWS_ENDPOINT_URL_S3", "minio"),
            ("AWS_REGION", "EU (Frankfurt)"),
            ("AWS_DEFAULT_REGION", "eu/1"),
            ("AWS_ACCESS_KEY_ID", "hidden\nid"),
            ("AWS_SECRET_ACCESS_KEY", "hidden\u{fffd}"),
            ("AWS_SESSION_TOKEN", "hidden\r\ntoken"),
        ];
        for (name, value) in endpoints.into_iter().chain(others) {
            let error = read(&[(name, value)]).err().unwrap_or_else(|| panic!("{name}={value:?} is accepted"));
            assert!(error.starts_with(&format!("{name} ")) && !error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn usual_variables_are_accepted() {
        for endpoint in ["http://minio:9000", "https://s3.example.com/path", "http://[::1]:9000", "http://my_minio"] {
            let padded = format!(" {endpoint}/\n");
            let variables = [("AWS_ENDPOINT_URL_S3", ""), ("AWS_ENDPOINT_URL", &padded), ("AWS_REGION", "zone_a:1")];
            assert_eq!(read(&variables).unwrap().endpoint.as_deref(), Some(endpoint));
        }
        assert_eq!(read(&[]).unwrap().region, DEFAULT_REGION);
        assert_eq!(read(&[("AWS_REGION", "eu-central-1")]).unwrap().region, "eu-central-1");
    }
}
