//! S3 credentials come from profiles, STS, a container's agent or instance metadata. Expired credentials are renewed,
//! and no output shows a secret.
//!
//! One mock on loopback plays all these services, and every case configures its address explicitly.
//!
//! Not here: the order of sources, default addresses and renewal times (unit tests of kv-backup).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use kv_proto::datetime;
use kv_tests::clients::kvctl;
use kv_tests::command_output::CommandOutput;
use kv_tests::ports::free_port;
use kv_tests::servers::bucket::Bucket;
use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The services that issued credentials, in order.
type Issued = Arc<Mutex<Vec<&'static str>>>;

/// Issues keys whose ID is the service's name and a count, such as `container-1`.
async fn issue(
    State(issued): State<Issued>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, String) {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let has = |parameter: &str| body.split('&').any(|pair| pair == parameter);
    let has_session = header("x-aws-ec2-metadata-token") == "session";
    let is_signed = header("authorization").contains("Credential=base/") && header("authorization").contains("/sts/");
    let service = match (method.as_str(), uri.path()) {
        ("POST", "/") if has("Action=AssumeRoleWithWebIdentity") && has("WebIdentityToken=hidden-token") => "web",
        ("POST", "/") if has("Action=AssumeRole") && has("RoleArn=arn%3Arole") && has("ExternalId=x") && is_signed => {
            "role"
        }
        ("GET", "/container") if header("authorization") == "hidden-token" => "container",
        ("PUT", "/latest/api/token") => return (StatusCode::OK, "session".to_owned()),
        ("GET", "/latest/meta-data/iam/security-credentials/") if has_session => {
            return (StatusCode::OK, "backups".to_owned());
        }
        ("GET", "/latest/meta-data/iam/security-credentials/backups") if has_session => "instance",
        _ => {
            let error = "<ErrorResponse><Error><Code>AccessDenied</Code>\
                         <Message>hidden-wrong is unknown</Message></Error></ErrorResponse>";
            return (StatusCode::FORBIDDEN, error.to_owned());
        }
    };
    let mut issued = issued.lock();
    issued.push(service);
    let id = format!("{service}-{}", issued.len());
    let expiry = datetime::format_seconds(SystemTime::now() + Duration::from_secs(3600));
    let action = if service == "web" { "AssumeRoleWithWebIdentity" } else { "AssumeRole" };
    let document = if method == Method::POST {
        format!(
            "<{action}Response><{action}Result><Credentials><AccessKeyId>{id}</AccessKeyId>\
            <SecretAccessKey>hidden</SecretAccessKey><SessionToken>hidden</SessionToken>\
            <Expiration>{expiry}</Expiration></Credentials></{action}Result></{action}Response>"
        )
    } else {
        json!({ "AccessKeyId": id, "SecretAccessKey": "hidden", "Token": "hidden", "Expiration": expiry }).to_string()
    };
    (StatusCode::OK, document)
}

/// A bucket, the credential services, and a home directory.
struct Fixture {
    bucket: Bucket,
    services_url: String,
    issued: Issued,
    home: TempDir,
    _server: JoinSet<std::io::Result<()>>,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let services_url = format!("http://{}", listener.local_addr()?);
        let issued = Issued::default();
        let routes = Router::new().fallback(issue).with_state(Arc::clone(&issued));
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, routes).await });
        let home = tempfile::tempdir()?;
        std::fs::create_dir(home.path().join(".aws"))?;
        Ok(Self { bucket: Bucket::serve().await?, services_url, issued, home, _server: server })
    }

    /// Writes a file below the home directory, and returns its path.
    fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.home.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path.to_str().context("a path")?.to_owned())
    }

    /// Lists backups with these variables. The mock serves instance metadata, which is disabled by default.
    async fn list(&self, variables: &[(&str, &str)]) -> Result<CommandOutput> {
        self.issued.lock().clear();
        let arguments = ["backup", "list", "s3://bucket/p"];
        let mut command = kvctl::command(&["127.0.0.1:1".to_owned()], &arguments)?;
        command.env("HOME", self.home.path()).env_remove("AWS_CONFIG_FILE").env_remove("AWS_SHARED_CREDENTIALS_FILE");
        command.env("AWS_ENDPOINT_URL_S3", format!("http://{}", self.bucket.address()));
        command.env("AWS_ENDPOINT_URL_STS", &self.services_url);
        command.env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &self.services_url).env("AWS_EC2_METADATA_DISABLED", "true");
        let ran = CommandOutput::of(command.envs(variables.iter().copied()).args(arguments)).await?;
        ensure!(!ran.stdout.contains("hidden") && !ran.stderr.contains("hidden"), "a secret is shown: {ran:?}");
        Ok(ran)
    }

    /// Asserts that the list succeeds, and that exactly these keys signed its requests.
    async fn expect_keys(&self, variables: &[(&str, &str)], key_ids: &[&str]) -> Result<()> {
        self.bucket.take_key_ids();
        let ran = self.list(variables).await?;
        let used = self.bucket.take_key_ids();
        let expected: BTreeSet<String> = key_ids.iter().map(|id| (*id).to_owned()).collect();
        ensure!(ran.code == Some(0) && used == expected, "{variables:?} signed with {used:?}: {ran:?}");
        Ok(())
    }

    async fn expect_error(&self, variables: &[(&str, &str)], cause: &str) -> Result<()> {
        let ran = self.list(variables).await?;
        ensure!(ran.code != Some(0) && ran.stderr.contains(cause), "{variables:?}: {ran:?}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn profiles_and_roles_supply_the_keys_that_sign_requests() -> Result<()> {
    let fixture = Fixture::start().await?;
    let token = fixture.write("token", "hidden-token\n")?;
    let container = format!("{}/container", fixture.services_url);
    let container = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", container.as_str());
    fixture.expect_error(&[], "set AWS_ACCESS_KEY_ID").await?;
    ensure!(fixture.issued.lock().is_empty());
    fixture.expect_keys(&[("AWS_WEB_IDENTITY_TOKEN_FILE", &token), ("AWS_ROLE_ARN", "arn:pod")], &["web-1"]).await?;
    fixture.expect_keys(&[container, ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &token)], &["container-1"]).await?;
    fixture.expect_keys(&[container, ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "hidden-token")], &["container-1"]).await?;
    // Requests for instance metadata bypass the proxy: here that is the bucket, which would refuse them.
    // 0.0.0.0 reaches this machine, and unlike 127.0.0.1 is not exempt from proxies.
    let proxy = fixture.bucket.address().to_string();
    let store = format!("http://0.0.0.0:{}", free_port()?);
    let metadata = fixture.services_url.replace("127.0.0.1", "0.0.0.0");
    let proxied = [
        ("AWS_EC2_METADATA_DISABLED", "false"),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata.as_str()),
        ("HTTP_PROXY", proxy.as_str()),
        ("AWS_ENDPOINT_URL_S3", store.as_str()),
    ];
    fixture.expect_keys(&proxied, &["instance-1"]).await?;

    fixture.write(".aws/credentials", "[default]\naws_access_key_id = base\naws_secret_access_key = hidden\n")?;
    let config = r#"
[profile role]
role_arn = arn:role
external_id = x
source_profile = default
[profile process]
credential_process = echo '{"Version": 1, "AccessKeyId": "process", "SecretAccessKey": "hidden"}'
"#;
    fixture.write(".aws/config", config)?;
    fixture.expect_keys(&[], &["base"]).await?;
    fixture.expect_keys(&[("AWS_PROFILE", "role")], &["role-1"]).await?;
    fixture.expect_keys(&[("AWS_PROFILE", "process")], &["process"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_credentials_are_replaced_and_errors_show_no_secret() -> Result<()> {
    let fixture = Fixture::start().await?;
    let token = fixture.write("token", "hidden-token")?;
    let web_identity = [("AWS_WEB_IDENTITY_TOKEN_FILE", token.as_str()), ("AWS_ROLE_ARN", "arn:pod")];
    fixture.bucket.expire_key("web-1");
    fixture.bucket.expire_key("static");
    let keys = [("AWS_ACCESS_KEY_ID", "static"), ("AWS_SECRET_ACCESS_KEY", "hidden"), ("AWS_SESSION_TOKEN", "hidden")];
    fixture.expect_error(&keys, "ExpiredToken").await?;
    fixture.expect_keys(&web_identity, &["web-1", "web-2"]).await?;

    fixture.write("token", "hidden-wrong")?;
    fixture.expect_error(&web_identity, "arn:pod: 403 Forbidden: AccessDenied").await?;
    std::fs::remove_file(&token)?;
    fixture.expect_error(&web_identity, "cannot read the token file").await?;
    fixture.write(".aws/config", "[default]\ncredential_process = echo hidden; exit 3\n")?;
    fixture.expect_error(&[], "credential_process: the program failed").await
}
