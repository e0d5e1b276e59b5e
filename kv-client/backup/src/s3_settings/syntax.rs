//! Parsers of single settings. An error is a sentence without its subject, and never contains a credential.

use tonic::codegen::http::Uri;
use url::{Host, Url};

const ENDPOINT_BYTES_MAX: usize = 2048;

/// Besides loopback, the addresses at which ECS and EKS serve credentials without TLS.
const CONTAINER_AGENTS: [&str; 3] = ["169.254.170.2", "169.254.170.23", "[fd00:ec2::23]"];

/// Returns the endpoint without a trailing slash, and without a user and password, which are never sent but errors
/// would show.
pub(super) fn endpoint(text: &str) -> Result<String, String> {
    let invalid = |why: &str| format!("{why}: set a URL such as https://s3.example.com or http://minio:9000");
    if text.contains(['?', '#']) {
        return Err(invalid("has a query or a fragment"));
    }
    let text = text.trim_end_matches('/');
    http_url(text).map_err(|why| invalid(&why))?;
    let (scheme, rest) = text.split_once("://").unwrap_or_default();
    let authority = rest.split('/').next().unwrap_or_default();
    let host = authority.rfind('@').map_or(0, |at| at + 1);
    Ok(format!("{scheme}://{}", rest.get(host..).unwrap_or_default()))
}

/// Requests are signed with the crate `url` and sent with `http`, which accept different hosts and ports.
fn http_url(text: &str) -> Result<Url, String> {
    if text.len() > ENDPOINT_BYTES_MAX {
        return Err(format!("is longer than {ENDPOINT_BYTES_MAX} bytes"));
    }
    let scheme = text.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    if !matches!(scheme.as_deref(), Some("http" | "https")) {
        return Err("does not begin with http:// or https://".to_owned());
    }
    let url = Url::parse(text).map_err(|error| format!("is not a valid URL ({error})"))?;
    text.parse::<Uri>().map_err(|error| format!("is not a valid URL ({error})"))?;
    Ok(url)
}

/// A proxy's URL, whose scheme is optional.
pub(super) fn proxy(text: &str) -> Result<String, String> {
    let text = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
    let url = http_url(&text).map_err(|why| format!("{why}: set a URL such as http://proxy:3128"))?;
    // This encodes an `@` in the password.
    Ok(url.into())
}

/// As in the AWS SDKs, a container's token is sent without TLS only to the local agent.
pub(super) fn container_url(text: &str) -> Result<String, String> {
    let url = http_url(text)?;
    let is_loopback = match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    };
    if url.scheme() == "https" || is_loopback || url.host_str().is_some_and(|host| CONTAINER_AGENTS.contains(&host)) {
        return Ok(url.into());
    }
    Err("uses http:// for a host that is neither loopback nor the agent of ECS or EKS: use https://".to_owned())
}

/// The region is part of every signature, and without an endpoint also of the host name.
pub(super) fn region(region: &str, is_in_host: bool) -> Result<String, String> {
    let is_valid = if is_in_host {
        region.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            && endpoint(&format!("https://s3.{region}.amazonaws.com")).is_ok()
    } else {
        region.chars().all(|c| c.is_ascii_graphic())
    };
    if is_valid {
        Ok(region.to_owned())
    } else {
        Err(format!("is {region:?}: set the name of a region, such as eu-central-1"))
    }
}

/// A key or token, which must fit into a header.
pub(crate) fn credential(credential: &str) -> Result<String, String> {
    if credential.chars().any(|c| c.is_control() || c == char::REPLACEMENT_CHARACTER) {
        return Err("contains a line break, a control character or bytes that are not UTF-8".to_owned());
    }
    Ok(credential.to_owned())
}
