//! Chooses the source of credentials in the order of the AWS tools: keys in variables, web identity, the profile, the
//! container's role, the instance's role. Pure.
//!
//! Unlike the AWS tools, it chooses instance metadata only on request, so that missing keys are an immediate error.
//!
//! Not here: fetching and renewing credentials (s3).

use std::sync::Arc;

use object_store::aws::AwsCredential;

use super::environment::{Environment, Setting};
use super::syntax;

const ECS_AGENT: &str = "http://169.254.170.2";
const INSTANCE_METADATA: &str = "http://169.254.169.254";
const DEFAULT_SESSION_NAME: &str = "kv-backup";

/// Ends a cycle of `source_profile` properties.
const ROLE_CHAIN_MAX: usize = 8;

const NO_CREDENTIALS: &str = "no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE; \
    for the role of an EC2 instance set AWS_EC2_METADATA_DISABLED=false";

/// Where credentials come from.
#[cfg_attr(test, derive(Debug, PartialEq, Eq))]
pub(crate) enum Source {
    Keys(Arc<AwsCredential>),
    /// The command line of a profile's `credential_process`.
    Process(String),
    WebIdentity {
        role: Role,
        token_file: String,
    },
    AssumeRole {
        role: Role,
        base: Box<Source>,
    },
    /// The token file takes precedence over the token.
    Container {
        url: String,
        token_file: Option<String>,
        token: Option<String>,
    },
    Instance {
        endpoint: String,
    },
}

/// A role to assume through STS.
#[cfg_attr(test, derive(Debug, PartialEq, Eq))]
pub(crate) struct Role {
    pub(crate) sts_endpoint: String,
    pub(crate) arn: String,
    pub(crate) session_name: String,
    pub(crate) external_id: Option<String>,
    pub(crate) duration_seconds: Option<String>,
}

/// An environment with the region that it configures.
pub(super) struct Chain<'a> {
    pub(super) environment: &'a Environment<'a>,
    pub(super) region: &'a str,
}

impl Chain<'_> {
    /// A source that is configured wrongly is an error, and never gives way to the next source.
    pub(super) fn choose(&self) -> Result<Source, String> {
        let environment = self.environment;
        if let Some(keys) = self.keys_of_variables()? {
            return Ok(keys);
        }
        let selected = environment.selected_profile();
        if let Some(Setting { origin, value }) = selected.filter(|selected| !environment.has_profile(&selected.value)) {
            return Err(format!(
                "{origin} is {value:?}, but the AWS config and credentials files have no such profile (in the config file, its section is [profile NAME])"
            ));
        }
        if let Some(token_file) = environment.variable(&["AWS_WEB_IDENTITY_TOKEN_FILE"]) {
            let arn = environment.setting(&["AWS_ROLE_ARN"], "role_arn");
            let arn = arn.ok_or("AWS_WEB_IDENTITY_TOKEN_FILE is set: also set AWS_ROLE_ARN")?;
            return Ok(Source::WebIdentity {
                role: self.role(&environment.profile, arn)?,
                token_file: token_file.value,
            });
        }
        if let Some(source) = self.of_profile(&environment.profile, 0)? {
            return Ok(source);
        }
        if let Some(container) = self.container()? {
            return Ok(container);
        }
        let is_requested = self.is_metadata_disabled().map_or_else(|| self.metadata_endpoint().is_some(), |off| !off);
        if is_requested { self.instance() } else { Err(NO_CREDENTIALS.to_owned()) }
    }

    fn keys_of_variables(&self) -> Result<Option<Source>, String> {
        keys(|name| self.environment.variable(&[name]), |name| format!("set {name}, as for the AWS tools"))
    }

    fn keys_of_profile(&self, profile: &str) -> Result<Option<Source>, String> {
        keys(
            |name| self.environment.property(profile, &name.to_ascii_lowercase()),
            |name| format!("profile {profile} has no {}", name.to_ascii_lowercase()),
        )
    }

    /// `depth` counts the profiles whose `source_profile` led to this one.
    fn of_profile(&self, profile: &str, depth: usize) -> Result<Option<Source>, String> {
        let property = |name: &str| self.environment.property(profile, name);
        let keys = self.keys_of_profile(profile)?;
        // The keys of a source profile end a chain, even if that profile names a role too.
        if let Some(arn) = property("role_arn").filter(|_| depth == 0 || keys.is_none()) {
            let role = self.role(profile, arn)?;
            return Ok(Some(match property("web_identity_token_file") {
                Some(file) => Source::WebIdentity { role, token_file: self.environment.expand_home(&file.value) },
                None => Source::AssumeRole { role, base: Box::new(self.base_of_role(profile, depth)?) },
            }));
        }
        if let Some(source) = keys.or_else(|| Some(Source::Process(property("credential_process")?.value))) {
            return Ok(Some(source));
        }
        if let Some(setting) = property("sso_session").or_else(|| property("sso_start_url")) {
            return Err(unsupported(&setting, profile));
        }
        property("credential_source").map(|setting| self.named_source(&setting)).transpose()
    }

    /// The credentials with which a profile's role is assumed.
    fn base_of_role(&self, profile: &str, depth: usize) -> Result<Source, String> {
        let property = |name: &str| self.environment.property(profile, name);
        if let Some(setting) = property("mfa_serial") {
            return Err(unsupported(&setting, profile));
        }
        match (property("source_profile"), property("credential_source")) {
            (Some(Setting { origin, .. }), None) if depth >= ROLE_CHAIN_MAX => {
                Err(format!("{origin} is part of a cycle, or of a chain of more than {ROLE_CHAIN_MAX} roles"))
            }
            (Some(Setting { origin, value }), None) => self
                .of_profile(&value, depth + 1)?
                .ok_or_else(|| format!("{origin} is {value:?}, which is not a profile with credentials")),
            (None, Some(setting)) => self.named_source(&setting),
            (None, None) | (Some(_), Some(_)) => {
                Err(format!("profile {profile} has a role_arn: give it either source_profile or credential_source"))
            }
        }
    }

    /// Interprets a `credential_source`.
    fn named_source(&self, Setting { origin, value }: &Setting) -> Result<Source, String> {
        let source = match value.as_str() {
            "Environment" => self.keys_of_variables()?.ok_or("AWS_ACCESS_KEY_ID is not set"),
            "EcsContainer" => self.container()?.ok_or("no AWS_CONTAINER_CREDENTIALS_ variable is set"),
            "Ec2InstanceMetadata" if self.is_metadata_disabled() == Some(true) => {
                Err("AWS_EC2_METADATA_DISABLED is set")
            }
            "Ec2InstanceMetadata" => Ok(self.instance()?),
            _ => Err("only Environment, EcsContainer and Ec2InstanceMetadata are known"),
        };
        source.map_err(|why| format!("{origin} is {value:?}, but {why}"))
    }

    fn role(&self, profile: &str, arn: Setting) -> Result<Role, String> {
        let property = |name: &str| self.environment.property(profile, name).map(|setting| setting.value);
        let sts_endpoint = match self.environment.endpoint("sts") {
            Some(endpoint) => endpoint.parse(syntax::endpoint)?,
            None => {
                let region = syntax::region(self.region, true).map_err(|why| format!("the region {why}"))?;
                let country = if region.starts_with("cn-") { ".cn" } else { "" };
                format!("https://sts.{region}.amazonaws.com{country}")
            }
        };
        let session_name = self.environment.variable(&["AWS_ROLE_SESSION_NAME"]).map(|setting| setting.value);
        let session_name = session_name.or_else(|| property("role_session_name"));
        Ok(Role {
            sts_endpoint,
            arn: arn.value,
            session_name: session_name.unwrap_or_else(|| DEFAULT_SESSION_NAME.to_owned()),
            external_id: property("external_id"),
            duration_seconds: property("duration_seconds"),
        })
    }

    fn container(&self) -> Result<Option<Source>, String> {
        let variable = |name: &str| self.environment.variable(&[name]);
        let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI").map(|Setting { origin, value }| Setting {
            origin,
            value: format!("{ECS_AGENT}/{}", value.trim_start_matches('/')),
        });
        let Some(url) = relative.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) else { return Ok(None) };
        let token = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN");
        Ok(Some(Source::Container {
            url: url.parse(syntax::container_url)?,
            token_file: variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(|setting| setting.value),
            token: token.map(|token| token.parse(syntax::credential)).transpose()?,
        }))
    }

    /// None if the variable is not set.
    fn is_metadata_disabled(&self) -> Option<bool> {
        let setting = self.environment.variable(&["AWS_EC2_METADATA_DISABLED"]);
        setting.map(|setting| !setting.value.eq_ignore_ascii_case("false"))
    }

    fn metadata_endpoint(&self) -> Option<Setting> {
        self.environment.setting(&["AWS_EC2_METADATA_SERVICE_ENDPOINT"], "ec2_metadata_service_endpoint")
    }

    fn instance(&self) -> Result<Source, String> {
        let endpoint = self.metadata_endpoint().map(|endpoint| endpoint.parse(syntax::endpoint)).transpose()?;
        Ok(Source::Instance { endpoint: endpoint.unwrap_or_else(|| INSTANCE_METADATA.to_owned()) })
    }
}

/// Reads a pair of keys and its token by the names of their variables. `missing` words the error for half a pair.
fn keys(find: impl Fn(&str) -> Option<Setting>, missing: impl Fn(&str) -> String) -> Result<Option<Source>, String> {
    let read = |name: &str| find(name).map(|setting| setting.parse(syntax::credential)).transpose();
    match (read("AWS_ACCESS_KEY_ID")?, read("AWS_SECRET_ACCESS_KEY")?, read("AWS_SESSION_TOKEN")?) {
        (Some(key_id), Some(secret_key), token) => {
            Ok(Some(Source::Keys(Arc::new(AwsCredential { key_id, secret_key, token }))))
        }
        (None, Some(_), _) => Err(missing("AWS_ACCESS_KEY_ID")),
        (Some(_), None, _) => Err(missing("AWS_SECRET_ACCESS_KEY")),
        (None, None, _) => Ok(None),
    }
}

fn unsupported(setting: &Setting, profile: &str) -> String {
    format!(
        "{} is not supported: use another profile with \
        `credential_process = aws configure export-credentials --profile {profile} --format process`",
        setting.origin
    )
}

#[cfg(test)]
mod tests {
    use super::super::tests::read_with_files;
    use super::*;

    const CONFIG: &str = "
[profile process]
credential_process = vault read --field 'a #b' ; true
[profile role]
role_arn = arn:role
source_profile = base
external_id = partner
[profile base]
role_arn = arn:base
source_profile = base
aws_access_key_id = replaced
[profile web]
role_arn = arn:web
web_identity_token_file = ~/token
region = cn-north-1
[profile instance]
credential_source = Ec2InstanceMetadata
[profile cycle]
role_arn = arn:cycle
source_profile = cycle
[profile sso]
sso_session = company
[profile mfa]
role_arn = arn:mfa
source_profile = base
mfa_serial = 1
[profile half]
aws_secret_access_key = hidden
[profile orphan]
role_arn = arn:orphan
source_profile = none
";

    const CREDENTIALS: &str = "[base]\naws_access_key_id=base\naws_secret_access_key = secret\n";

    fn choose(variables: &[(&str, &str)]) -> Result<Source, String> {
        read_with_files(variables, CONFIG, CREDENTIALS).unwrap().source
    }

    fn of_profile(name: &str) -> Result<Source, String> {
        choose(&[("AWS_PROFILE", name)])
    }

    fn static_keys(id: &str) -> Source {
        Source::Keys(Arc::new(AwsCredential { key_id: id.into(), secret_key: "secret".into(), token: None }))
    }

    fn role(arn: &str, sts_endpoint: &str) -> Role {
        let sts_endpoint = sts_endpoint.into();
        let session_name = DEFAULT_SESSION_NAME.into();
        Role { sts_endpoint, arn: arn.into(), session_name, external_id: None, duration_seconds: None }
    }

    #[test]
    fn sources_are_chosen_in_the_order_of_the_aws_tools() {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "variable"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "/token"),
            ("AWS_ROLE_ARN", "arn:pod"),
            ("AWS_PROFILE", "process"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/credentials/1"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://169.254.170.23/v1/credentials"),
            ("AWS_EC2_METADATA_DISABLED", "False"),
        ];
        let container = |url: &str| Source::Container { url: url.into(), token_file: None, token: None };
        let pod = role("arn:pod", "https://sts.us-east-1.amazonaws.com");
        let expected = [
            (0, static_keys("variable")),
            (2, Source::WebIdentity { role: pod, token_file: "/token".into() }),
            (4, Source::Process("vault read --field 'a #b' ; true".into())),
            (5, container("http://169.254.170.2/v2/credentials/1")),
            (6, container("http://169.254.170.23/v1/credentials")),
            (7, Source::Instance { endpoint: "http://169.254.169.254".into() }),
        ];
        for (first, source) in expected {
            assert_eq!(choose(&variables[first..]), Ok(source));
        }
    }

    #[test]
    fn instance_metadata_is_used_only_on_request() {
        let endpoint = ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://[::1]/");
        let disabled = ("AWS_EC2_METADATA_DISABLED", "true");
        assert_eq!(choose(&[]).unwrap_err(), NO_CREDENTIALS);
        assert_eq!(choose(&[endpoint, disabled]).unwrap_err(), NO_CREDENTIALS);
        assert_eq!(choose(&[endpoint]), Ok(Source::Instance { endpoint: "http://[::1]".into() }));
        assert!(matches!(of_profile("instance"), Ok(Source::Instance { .. })));
        assert!(choose(&[("AWS_PROFILE", "instance"), disabled]).is_err());
    }

    #[test]
    fn a_profile_assumes_its_role() {
        let partner =
            Role { external_id: Some("partner".into()), ..role("arn:role", "https://sts.us-east-1.amazonaws.com") };
        assert_eq!(of_profile("role"), Ok(Source::AssumeRole { role: partner, base: Box::new(static_keys("base")) }));
        let own = Source::AssumeRole { role: role("arn:base", "http://minio"), base: Box::new(static_keys("base")) };
        assert_eq!(choose(&[("AWS_PROFILE", "base"), ("AWS_ENDPOINT_URL", "http://minio")]), Ok(own));
        let web = role("arn:web", "https://sts.cn-north-1.amazonaws.com.cn");
        assert_eq!(of_profile("web"), Ok(Source::WebIdentity { role: web, token_file: "/home/ann/token".into() }));
    }

    #[test]
    fn a_source_that_is_configured_wrongly_is_named_and_not_skipped() {
        let cases = [
            (("AWS_PROFILE", "typo"), "no such profile"),
            (("AWS_PROFILE", "cycle"), "source_profile of profile cycle is part of a cycle"),
            (("AWS_PROFILE", "sso"), "export-credentials --profile sso"),
            (("AWS_PROFILE", "mfa"), "mfa_serial of profile mfa is not supported"),
            (("AWS_PROFILE", "half"), "profile half has no aws_access_key_id"),
            (("AWS_PROFILE", "orphan"), "not a profile with credentials"),
            (("AWS_ACCESS_KEY_ID", "id"), "set AWS_SECRET_ACCESS_KEY"),
            (("AWS_WEB_IDENTITY_TOKEN_FILE", "/token"), "set AWS_ROLE_ARN"),
            (("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://example.com/hidden"), "use https://"),
        ];
        for (variable, expected) in cases {
            let error = choose(&[variable, ("AWS_EC2_METADATA_DISABLED", "false")]).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
        }
    }
}
