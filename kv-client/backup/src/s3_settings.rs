//! Reads and validates the address of an S3 bucket, and the variables and profiles of the AWS tools. Pure but for
//! [`S3Settings::of_process`].
//!
//! `object_store` panics when it signs a request whose URL or headers are malformed, so every value that ends up in one
//! is checked here first. Errors never contain a credential.

pub(crate) mod source;
mod environment;
mod profiles;
pub(crate) mod syntax;

use std::io;

use object_store::path::Path;

use self::environment::Environment;
use self::source::{Chain, Source};

/// The region that other stores than Amazon's accept.
const DEFAULT_REGION: &str = "us-east-1";

/// Amazon's limit for old buckets; new ones have at most 63 characters.
const BUCKET_BYTES_MAX: usize = 255;

/// S3 limits keys to 1,024 bytes, of which the names below a target take less than 124.
const PREFIX_BYTES_MAX: usize = 900;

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

/// How to reach a store.
pub(crate) struct S3Settings {
    /// Its error matters only to a process that opens a bucket.
    pub(crate) source: Result<Source, String>,
    pub(crate) region: String,
    /// Without a trailing slash. None means Amazon's endpoint for the region.
    pub(crate) endpoint: Option<String>,
    /// The path of a file with additional CA certificates.
    pub(crate) ca_bundle: Option<String>,
    pub(crate) proxies: Proxies,
}

/// The proxy variables. Each is empty if it is not set.
#[derive(Default)]
pub(crate) struct Proxies {
    pub(crate) http: String,
    pub(crate) https: String,
    /// `NO_PROXY`.
    pub(crate) exempt: String,
    /// One for each variable that is ignored.
    pub(crate) warnings: Vec<String>,
}

impl S3Settings {
    /// Reads the variables of this process and the files that they lead to.
    pub(crate) fn of_process() -> Result<Self, String> {
        let lookup = |name: &str| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
        Self::read(&lookup, &|path| std::fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    pub(crate) fn read(
        lookup: &dyn Fn(&str) -> Option<String>,
        read_file: &dyn Fn(&str) -> io::Result<String>,
    ) -> Result<Self, String> {
        let environment = Environment::load(lookup, read_file)?;
        for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"] {
            environment.variable(&[name]).map(|setting| setting.parse(syntax::credential)).transpose()?;
        }
        let endpoint = environment.endpoint("s3").map(|setting| setting.parse(syntax::endpoint)).transpose()?;
        let region = match environment.setting(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region") {
            Some(setting) => setting.parse(|region| syntax::region(region, endpoint.is_none()))?,
            None => DEFAULT_REGION.to_owned(),
        };
        let ca_bundle = environment.setting(&["AWS_CA_BUNDLE"], "ca_bundle");
        Ok(Self {
            source: Chain { environment: &environment, region: &region }.choose(),
            region,
            endpoint,
            ca_bundle: ca_bundle.map(|setting| environment.expand_home(&setting.value)),
            proxies: Proxies::read(&environment),
        })
    }
}

impl Proxies {
    /// Reads the proxy variables of this process, and no file.
    pub(crate) fn of_process() -> Self {
        let lookup = |name: &str| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
        let environment = Environment::load(&lookup, &|_| Err(io::ErrorKind::NotFound.into()));
        environment.map(|environment| Self::read(&environment)).unwrap_or_default()
    }

    /// A variable that is unusable, such as a SOCKS proxy, may be set for other programs, and so does not fail a
    /// backup.
    fn read(environment: &Environment<'_>) -> Self {
        let exempt = environment.variable(&["no_proxy", "NO_PROXY"]).map(|setting| setting.value).unwrap_or_default();
        // hyper-util would apply `*` to names but not to addresses.
        if exempt.split(',').any(|host| host.trim() == "*") {
            return Self::default();
        }
        let mut warnings = Vec::new();
        let mut proxy = |names: &[&str]| {
            let parsed = environment.variable(names).map(|setting| setting.parse(syntax::proxy));
            parsed.transpose().unwrap_or_else(|why| {
                warnings.push(format!("a proxy variable is ignored, because {why}"));
                None
            })
        };
        let http = proxy(&["http_proxy", "HTTP_PROXY"]).unwrap_or_default();
        let https = proxy(&["https_proxy", "HTTPS_PROXY"]).unwrap_or_default();
        Self { http, https, exempt, warnings }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<S3Settings, String> {
        read_with_files(variables, "", "")
    }

    /// Reads the settings of a user who has these shared files.
    pub(super) fn read_with_files(
        variables: &[(&str, &str)],
        config: &str,
        credentials: &str,
    ) -> Result<S3Settings, String> {
        let variables = [variables, &[("HOME", "/home/ann")]].concat();
        let lookup = |name: &str| variables.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned());
        S3Settings::read(&lookup, &|path| match path {
            "/home/ann/.aws/config" => Ok(config.to_owned()),
            "/home/ann/.aws/credentials" => Ok(credentials.to_owned()),
            _ => Err(io::ErrorKind::NotFound.into()),
        })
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

    #[test]
    fn an_endpoint_loses_its_password() {
        let settings = read(&[("AWS_ENDPOINT_URL", "https://ann:hidden@minio:9000/a@b")]).unwrap();
        assert_eq!(settings.endpoint.as_deref(), Some("https://minio:9000/a@b"));
    }

    #[test]
    fn proxy_variables_are_read_as_by_curl() {
        let variables =
            [("HTTPS_PROXY", "upper:1"), ("https_proxy", "ann:p@ss@lower:1"), ("NO_PROXY", "10.0.0.0/8,.lan")];
        let Proxies { http, https, exempt, .. } = read(&variables).unwrap().proxies;
        assert_eq!([http, https, exempt], ["", "http://ann:p%40ss@lower:1/", "10.0.0.0/8,.lan"]);
        assert_eq!(read(&[("http_proxy", "socks5://proxy"), ("no_proxy", "*")]).unwrap().proxies.http, "");
    }

    #[test]
    fn an_unusable_proxy_variable_is_ignored_with_a_warning_that_shows_no_password() {
        for (name, value) in
            [("HTTPS_PROXY", "socks5://ann:hidden@proxy:1080"), ("http_proxy", "ann:hidden@proxy:port")]
        {
            let Proxies { http, https, warnings, .. } = read(&[(name, value)]).unwrap().proxies;
            let warning = warnings.concat();
            assert!(http.is_empty() && https.is_empty(), "{name}");
            assert!(warning.contains(name) && !warning.contains("hidden"), "{warning}");
        }
    }

    #[test]
    fn a_profile_supplies_the_settings_that_variables_leave_unset() {
        let config = "\u{feff}[default]\r\nregion = eu-west-1 # Ireland\r\nendpoint_url = http://default\r\n\
            ; comment\n[ profile work ]\n  REGION=eu-west-2\n  services = local\n  ca_bundle = ~/ca.pem\n  endpoint_url = http://all\n\
            [services local]\nsts =\n  endpoint_url = http://sts\ns3 =\n  endpoint_url = http://s3:9000\n";
        let place = |variables: &[(&str, &str)]| {
            let settings = read_with_files(variables, config, "").unwrap();
            [settings.region, settings.endpoint.unwrap_or_default(), settings.ca_bundle.unwrap_or_default()]
        };
        let work = ("AWS_PROFILE", "work");
        let key = ("AWS_ACCESS_KEY_ID", "id");
        assert_eq!(place(&[]), ["eu-west-1", "http://default", ""]);
        assert_eq!(place(&[work, key]), ["eu-west-2", "http://s3:9000", "/home/ann/ca.pem"]);
        let all = [work, ("AWS_REGION", "r"), ("AWS_ENDPOINT_URL", "http://e"), ("AWS_CA_BUNDLE", "/c")];
        assert_eq!(place(&all), ["r", "http://e", "/c"]);
        assert_eq!(place(&[key]), [DEFAULT_REGION, "", ""], "the default profile does not redirect keys in variables");
    }

    #[test]
    fn a_malformed_line_is_located_and_not_quoted() {
        let error = read_with_files(&[], "", "[default]\n\nhidden\n").err().unwrap();
        assert!(error.starts_with("/home/ann/.aws/credentials: line 3 ") && !error.contains("hidden"), "{error}");
    }
}
