//! Fetches credentials from STS, a container's agent, instance metadata or a program.
//!
//! Invariant: no error quotes a token, a command line or a response that may hold credentials.
//!
//! Not here: which source is used (`s3_settings`); when credentials are renewed (credentials).

use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kv_proto::datetime;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpRequest, HttpRequestBody};
use serde::Deserialize;
use tokio::process::Command;
use tokio::time::timeout;
use tonic::codegen::http::Request;
use tonic::codegen::http::request::Builder;
use url::form_urlencoded::Serializer;

use super::failure::{ErrorResponse, Failure, Kind};
use super::http::Http;
use crate::s3_settings::source::{Role, Source};
use crate::s3_settings::syntax;

/// The stall timeout of a request for credentials.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Credentials with their expiry time, if they have one.
#[derive(Clone)]
pub(super) struct Issued {
    pub(super) keys: Arc<AwsCredential>,
    pub(super) expires_at: Option<SystemTime>,
}

/// The fields that all sources send, as JSON or XML.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Document {
    access_key_id: String,
    secret_access_key: String,
    #[serde(alias = "Token")]
    session_token: Option<String>,
    expiration: Option<String>,
}

#[derive(Deserialize)]
struct StsResponse {
    #[serde(rename = "AssumeRoleResult", alias = "AssumeRoleWithWebIdentityResult")]
    result: StsResult,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StsResult {
    credentials: Document,
}

/// The clients that reach the sources of credentials.
pub(super) struct Providers {
    pub(super) remote: Arc<Http>,
    /// For a container's agent and instance metadata, which no proxy can reach and whose responses no proxy may see.
    pub(super) direct: Http,
    pub(super) region: String,
}

impl Providers {
    pub(super) async fn fetch(&self, source: &Source) -> Result<Issued, Failure> {
        let (issued, name) = match source {
            Source::Keys(keys) => return Ok(Issued { keys: Arc::clone(keys), expires_at: None }),
            Source::Process(command) => (run_process(command).await, "credential_process".to_owned()),
            Source::WebIdentity { role, token_file } => (self.web_identity(role, token_file).await, sts_name(role)),
            Source::AssumeRole { role, base } => {
                let base = Box::pin(self.fetch(base)).await?;
                (self.assume_role(role, &base.keys).await, sts_name(role))
            }
            Source::Container { url, token_file, token } => {
                let issued = self.container(url, token_file.as_deref(), token.clone()).await;
                (issued, "the container's credential endpoint".to_owned())
            }
            Source::Instance { endpoint } => {
                (self.instance(endpoint).await, format!("instance metadata at {endpoint}"))
            }
        };
        issued.map_err(|failure| {
            // The store has not seen the request, so it has not rejected it.
            let kind = if failure.kind == Kind::Rejected { Kind::Permanent } else { failure.kind };
            Failure { kind, ..failure }.context(&format!("cannot get credentials from {name}"))
        })
    }

    async fn web_identity(&self, role: &Role, token_file: &str) -> Result<Issued, Failure> {
        let token = read_token(token_file).await?;
        let request = sts_request(role, "AssumeRoleWithWebIdentity", ("WebIdentityToken", Some(token.as_str())))?;
        from_xml(&send(&self.remote, request, Some(&token)).await?)
    }

    async fn assume_role(&self, role: &Role, base: &AwsCredential) -> Result<Issued, Failure> {
        let mut request = sts_request(role, "AssumeRole", ("ExternalId", role.external_id.as_deref()))?;
        let signed = AwsAuthorizer::new(base, "sts", &self.region).try_authorize(&mut request, None);
        signed.map_err(|error| Failure::permanent(error.to_string()))?;
        from_xml(&send(&self.remote, request, base.token.as_deref()).await?)
    }

    async fn container(&self, url: &str, token_file: Option<&str>, token: Option<String>) -> Result<Issued, Failure> {
        let token = match token_file {
            Some(file) => Some(read_token(file).await?),
            None => token,
        };
        let request = token.iter().fold(Request::get(url), |request, token| request.header("authorization", token));
        from_json(&send(&self.direct, build(request, String::new())?, token.as_deref()).await?)
    }

    /// The protocol is `IMDSv2`.
    async fn instance(&self, endpoint: &str) -> Result<Issued, Failure> {
        let request = Request::put(format!("{endpoint}/latest/api/token"))
            .header("x-aws-ec2-metadata-token-ttl-seconds", "600")
            .header("content-length", "0");
        let token = send(&self.direct, build(request, String::new())?, None).await?;
        let get = |role: &str| {
            let url = format!("{endpoint}/latest/meta-data/iam/security-credentials/{role}");
            build(Request::get(url).header("x-aws-ec2-metadata-token", token.trim()), String::new())
        };
        let roles = send(&self.direct, get("")?, Some(&token)).await;
        let roles = roles.map_err(|failure| failure.context("find the instance's role"))?;
        from_json(&send(&self.direct, get(roles.lines().next().unwrap_or_default())?, Some(&token)).await?)
    }
}

fn sts_name(role: &Role) -> String {
    format!("STS at {} for the role {}", role.sts_endpoint, role.arn)
}

/// The parameters are in the body, which proxies and access logs do not record.
fn sts_request(role: &Role, action: &str, parameter: (&str, Option<&str>)) -> Result<HttpRequest, Failure> {
    let parameters = [
        ("Action", Some(action)),
        ("Version", Some("2011-06-15")),
        ("RoleArn", Some(role.arn.as_str())),
        ("RoleSessionName", Some(role.session_name.as_str())),
        ("DurationSeconds", role.duration_seconds.as_deref()),
        parameter,
    ];
    let parameters = parameters.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let body = Serializer::new(String::new()).extend_pairs(parameters).finish();
    let request = Request::post(format!("{}/", role.sts_endpoint));
    build(request.header("content-type", "application/x-www-form-urlencoded"), body)
}

fn build(request: Builder, body: String) -> Result<HttpRequest, Failure> {
    request.body(HttpRequestBody::from(body)).map_err(|error| Failure::permanent(format!("invalid request: {error}")))
}

/// Returns the body of a successful response. `secret` is the token that the request carries.
async fn send(http: &Http, request: HttpRequest, secret: Option<&str>) -> Result<String, Failure> {
    let response = http.send(request, FETCH_TIMEOUT).await?;
    if !response.status().is_success() {
        return Err(ErrorResponse::parse(&response, secret).failure());
    }
    Ok(String::from_utf8_lossy(response.body()).into_owned())
}

/// The platform rotates token files, so each fetch reads the file again.
async fn read_token(file: &str) -> Result<String, Failure> {
    let text = tokio::fs::read_to_string(file).await;
    let text = text.map_err(|error| Failure::permanent(format!("cannot read the token file {file}: {error}")))?;
    syntax::credential(text.trim()).map_err(|why| Failure::permanent(format!("the token file {file} {why}")))
}

async fn run_process(command_line: &str) -> Result<Issued, Failure> {
    let mut command = Command::new("sh");
    command.args(["-c", command_line]).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let output = timeout(PROCESS_TIMEOUT, async { command.spawn()?.wait_with_output().await }).await;
    let message = format!("the program did not end within {} s", PROCESS_TIMEOUT.as_secs());
    let output = output.map_err(|_| Failure { kind: Kind::Transient, message })?;
    let output = output.map_err(|error| Failure::permanent(format!("cannot run sh: {error}")))?;
    if !output.status.success() {
        return Err(Failure::permanent(format!("the program failed ({})", output.status)));
    }
    from_json(&String::from_utf8_lossy(&output.stdout))
}

pub(super) fn from_json(text: &str) -> Result<Issued, Failure> {
    validate(serde_json::from_str(text).ok())
}

pub(super) fn from_xml(text: &str) -> Result<Issued, Failure> {
    validate(quick_xml::de::from_str::<StsResponse>(text).ok().map(|response| response.result.credentials))
}

/// Takes no error of a parser, because those quote their input.
fn validate(document: Option<Document>) -> Result<Issued, Failure> {
    let document = document.ok_or_else(|| Failure::permanent("the response has no AccessKeyId and SecretAccessKey"))?;
    let checked = |value: &str| {
        syntax::credential(value.trim())
            .map_err(|why| Failure::permanent(format!("a credential in the response {why}")))
    };
    let keys = AwsCredential {
        key_id: checked(&document.access_key_id)?,
        secret_key: checked(&document.secret_access_key)?,
        token: document.session_token.as_deref().filter(|token| !token.is_empty()).map(checked).transpose()?,
    };
    let invalid = || Failure::permanent("Expiration in the response is not an RFC 3339 time");
    let expires_at = document.expiration.map(|time| datetime::parse_rfc3339(time.trim()).ok_or_else(invalid));
    Ok(Issued { keys: Arc::new(keys), expires_at: expires_at.transpose()? })
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn every_source_yields_keys_and_their_expiry_time() {
        let sts = |action: &str| {
            from_xml(&format!(
                "<{action}Response xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\">\n<{action}Result>
                <AssumedRoleUser><Arn>arn</Arn></AssumedRoleUser>
                <Credentials><SessionToken>\n  token\n</SessionToken><SecretAccessKey>secret</SecretAccessKey>
                <Expiration>1970-01-01T00:01:00Z</Expiration><AccessKeyId>id</AccessKeyId></Credentials>
                </{action}Result><ResponseMetadata><RequestId>1</RequestId></ResponseMetadata></{action}Response>"
            ))
        };
        let json = |rest: &str| from_json(&format!(r#"{{"AccessKeyId":"id","SecretAccessKey":"secret",{rest}}}"#));
        let all = [
            sts("AssumeRole"),
            sts("AssumeRoleWithWebIdentity"),
            json(r#""Code":"Success","Token":"token","Expiration":"1970-01-01T00:01:00.000Z""#),
            json(r#""Version":1,"SessionToken":"token","Expiration":"1970-01-01T02:01:00+02:00""#),
        ];
        for issued in all {
            let Issued { keys, expires_at } = issued.unwrap();
            assert_eq!((&*keys.key_id, &*keys.secret_key, keys.token.as_deref()), ("id", "secret", Some("token")));
            assert_eq!(expires_at, Some(UNIX_EPOCH + Duration::from_secs(60)));
        }
        assert_eq!(json(r#""Version":1"#).unwrap().expires_at, None);
    }

    #[test]
    fn a_malformed_response_is_refused_without_being_quoted() {
        let responses = [
            r#""hidden""#,
            r#"{"SecretAccessKey":"hidden"}"#,
            r#"{"AccessKeyId":"id","SecretAccessKey":"s","Token":"hidden\ntoken"}"#,
            r#"{"AccessKeyId":"id","SecretAccessKey":"s","Expiration":"hidden"}"#,
        ];
        for response in responses {
            assert!(!from_json(response).err().unwrap().message.contains("hidden"));
        }
    }
}
