//! Looks settings up in the variables and in the profiles of the AWS tools. It does I/O only through the functions that
//! it is given.

use std::io::{self, ErrorKind};

use super::profiles::{FileKind, Profiles};

/// A value with its origin.
pub(super) struct Setting {
    /// A variable's name, or a property with its section. Errors begin with it.
    pub(super) origin: String,
    pub(super) value: String,
}

impl Setting {
    /// Applies a parser whose error is a sentence without its subject.
    pub(super) fn parse<T>(self, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, String> {
        parse(&self.value).map_err(|why| format!("{} {why}", self.origin))
    }
}

/// The variables of a process and its profiles. A blank value counts as not set.
pub(super) struct Environment<'a> {
    lookup: &'a dyn Fn(&str) -> Option<String>,
    profiles: Profiles,
    /// The name of the selected profile, which need not exist.
    pub(super) profile: String,
}

impl<'a> Environment<'a> {
    pub(super) fn load(
        lookup: &'a dyn Fn(&str) -> Option<String>,
        read_file: &dyn Fn(&str) -> io::Result<String>,
    ) -> Result<Self, String> {
        let mut environment = Self { lookup, profiles: Profiles::default(), profile: "default".to_owned() };
        let selected = environment.selected_profile();
        // A default profile that exists for other tools must not redirect backups that variables configure.
        if environment.has("AWS_ACCESS_KEY_ID") && selected.is_none() && !environment.has("AWS_CONFIG_FILE") {
            return Ok(environment);
        }
        if let Some(selected) = selected {
            environment.profile = selected.value;
        }
        let files = [
            (FileKind::Config, "AWS_CONFIG_FILE", "~/.aws/config"),
            (FileKind::Credentials, "AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        ];
        for (kind, variable, default) in files {
            let named = environment.variable(&[variable]);
            let path = environment.expand_home(named.as_ref().map_or(default, |named| named.value.as_str()));
            match read_file(&path) {
                Ok(text) => environment.profiles.add(kind, &text).map_err(|why| format!("{path}: {why}"))?,
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                // A service often has no access to its home directory.
                Err(error) if error.kind() == ErrorKind::PermissionDenied && named.is_none() => {}
                Err(error) => return Err(format!("cannot read {path}: {error}")),
            }
        }
        Ok(environment)
    }

    /// The first of these variables that is set.
    pub(super) fn variable(&self, names: &[&str]) -> Option<Setting> {
        names.iter().find_map(|name| {
            let value = (self.lookup)(name)?.trim().to_owned();
            (!value.is_empty()).then(|| Setting { origin: (*name).to_owned(), value })
        })
    }

    pub(super) fn has(&self, variable: &str) -> bool {
        self.variable(&[variable]).is_some()
    }

    pub(super) fn selected_profile(&self) -> Option<Setting> {
        self.variable(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"])
    }

    pub(super) fn has_profile(&self, name: &str) -> bool {
        self.profiles.has_profile(name)
    }

    pub(super) fn property(&self, profile: &str, property: &str) -> Option<Setting> {
        self.in_section("profile", profile, property)
    }

    /// The first of these variables, or else a property of the selected profile.
    pub(super) fn setting(&self, variables: &[&str], property: &str) -> Option<Setting> {
        self.variable(variables).or_else(|| self.property(&self.profile, property))
    }

    /// The endpoint that is configured for `s3` or `sts`, by the precedence of the AWS tools.
    pub(super) fn endpoint(&self, service: &str) -> Option<Setting> {
        let variable = format!("AWS_ENDPOINT_URL_{}", service.to_ascii_uppercase());
        let of_service = || {
            let services = self.property(&self.profile, "services")?;
            self.in_section("services", &services.value, &format!("{service}.endpoint_url"))
        };
        self.variable(&[&variable, "AWS_ENDPOINT_URL"])
            .or_else(of_service)
            .or_else(|| self.property(&self.profile, "endpoint_url"))
    }

    pub(super) fn expand_home(&self, path: &str) -> String {
        match (path.strip_prefix("~/"), self.variable(&["HOME"])) {
            (Some(rest), Some(home)) => format!("{}/{rest}", home.value),
            (None, _) | (_, None) => path.to_owned(),
        }
    }

    fn in_section(&self, kind: &str, name: &str, property: &str) -> Option<Setting> {
        let value = self.profiles.get(kind, name, property)?.to_owned();
        Some(Setting { origin: format!("{property} of {kind} {name}"), value })
    }
}
