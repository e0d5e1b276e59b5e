//! A credential ends everywhere at once: every kind of credential, in every way in which it can end, on new, resumed and
//! open connections and in streams, on every port.

mod ports;
mod site;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_proto::pb::access::v1::{DeleteKeyRequest, DeleteUserRequest, ListUsersRequest, SaveUserRequest};
use kv_proto::timestamp::now_ms;
use kv_tests::clients::kvctl::expect;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::time::{Instant, timeout};

use self::ports::{Session, Usage};
use self::site::{Claims, Credential, Kind, Site, Term};

/// The first lifetime that is tried for credentials that expire. It doubles until their sessions open in time.
const SHORT_LIFETIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    UserDeleted,
    PasswordChanged,
    KeyDeleted,
    Expiry,
    /// Its cluster secret, CA or JWKS key leaves the node's files.
    SignerRemoved,
    /// The control: the credential outlasts the ends of all others.
    Never,
}

impl End {
    fn applies_to(self, kind: Kind) -> bool {
        match self {
            Self::UserDeleted => !matches!(kind, Kind::JwtWithRoles | Kind::Operator),
            Self::PasswordChanged => matches!(kind, Kind::Password | Kind::Login),
            Self::KeyDeleted => kind == Kind::ApiKey,
            Self::Expiry => !matches!(kind, Kind::Password | Kind::Operator),
            Self::SignerRemoved => !matches!(kind, Kind::Password | Kind::ApiKey),
            Self::Never => true,
        }
    }

    fn kinds(self) -> impl Iterator<Item = Kind> {
        Kind::ALL.into_iter().filter(move |kind| self.applies_to(*kind))
    }

    /// Names the user of a case, and the keys and the channel that it follows.
    fn user(self, kind: Kind) -> String {
        format!("{kind:?}-{self:?}")
    }
}

/// A credential with its sessions.
struct Case {
    end: End,
    credential: Credential,
    sessions: Vec<(Usage, Session)>,
}

impl Case {
    async fn open(site: &Site, kind: Kind, end: End, term: Term) -> Result<Self> {
        let credential = site.issue(kind, &end.user(kind), term).await?;
        let mut sessions = Vec::new();
        for usage in Usage::all().filter(|usage| usage.takes(kind)) {
            let session = timeout(HANG_TIMEOUT, Session::open(site, &credential, usage)).await?;
            sessions.push((usage, session.with_context(|| format!("{} cannot open {usage:?}", credential.user))?));
        }
        Ok(Self { end, credential, sessions })
    }

    async fn open_all(site: &Site, end: End, term: Term) -> Result<Vec<Self>> {
        try_join_all(end.kinds().map(|kind| Self::open(site, kind, end, term))).await
    }

    /// Uses each session once, and describes those that behave wrongly.
    async fn faults(self, site: &Site) -> Result<Vec<String>> {
        let Self { end, credential, sessions } = self;
        let is_closed = credential.kind.is_certificate() && matches!(end, End::Expiry | End::SignerRemoved);
        let mut faults = Vec::new();
        if is_closed && ports::resumes(site, &credential).await? {
            faults.push(format!("{}: a TLS session is resumed", credential.user));
        }
        ports::notify(site, &credential.user).await?;
        for (usage, session) in sessions {
            // An etcd client cannot replace the token of a stream.
            let is_exempt = (credential.kind, end, usage) == (Kind::Login, End::Expiry, ports::ETCD_WATCH);
            let outcome = timeout(HANG_TIMEOUT, session.exercise(site, &credential)).await;
            let outcome = outcome.with_context(|| format!("{}: {usage:?} hangs", credential.user))?;
            // A client with a renewed certificate connects again after a close, but gives up after a refusal.
            let is_refusal = |error: &anyhow::Error| {
                let text = format!("{error:?}").to_lowercase();
                text.contains("unauthenticated") || text.contains("noauth")
            };
            if outcome.is_ok() != (end == End::Never || is_exempt)
                || is_closed && outcome.as_ref().is_err_and(is_refusal)
            {
                faults.push(format!(
                    "{}: {usage:?}: {:?}",
                    credential.user,
                    outcome.map_err(|error| error.to_string())
                ));
            }
        }
        Ok(faults)
    }
}

async fn faults_of(site: &Site, cases: Vec<Case>) -> Result<Vec<String>> {
    Ok(try_join_all(cases.into_iter().map(|case| case.faults(site))).await?.concat())
}

async fn revoke(site: &Site, Case { end, credential, .. }: &Case) -> Result<()> {
    let admin = site.operator.admin().latest();
    let name = credential.user.clone();
    match end {
        End::UserDeleted => drop(admin.delete_user(DeleteUserRequest { name }).await?),
        End::PasswordChanged => {
            let password = Some("another password".to_owned());
            admin.save_user(SaveUserRequest { name, password, ..Default::default() }).await?;
        }
        End::KeyDeleted => {
            let key_id = credential.bearer.as_deref().and_then(|key| key.split('-').nth(1)).context("no API key")?;
            admin.delete_key(DeleteKeyRequest { key_id: key_id.to_owned() }).await?;
        }
        End::Expiry | End::SignerRemoved | End::Never => unreachable!("{end:?} is not a change of the catalog"),
    }
    Ok(())
}

/// Opens the cases that expire, and returns them once they have.
async fn expired_cases(site: &Site) -> Result<Vec<Case>> {
    let mut lifetime = SHORT_LIFETIME;
    let cases = loop {
        let began = Instant::now();
        match Case::open_all(site, End::Expiry, Term::Expiring(lifetime)).await {
            Err(_) if began.elapsed() >= lifetime && lifetime < HANG_TIMEOUT => lifetime *= 2,
            opened => break opened?,
        }
    };
    let expires_ms = cases.iter().map(|case| case.credential.expired_by_ms).max().context("no case expires")?;
    wait::until("the credentials to expire", 2 * lifetime + HANG_TIMEOUT, || async {
        ensure!(now_ms() > expires_ms);
        Ok(())
    })
    .await?;
    Ok(cases)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_credential_ends_at_once_on_every_port() -> Result<()> {
    const REVOCATIONS: [End; 3] = [End::UserDeleted, End::PasswordChanged, End::KeyDeleted];
    let site = Site::start().await?;
    for end in REVOCATIONS.into_iter().chain([End::Expiry, End::SignerRemoved, End::Never]) {
        for kind in end.kinds() {
            site.create_user(kind, &end.user(kind)).await?;
        }
    }
    let controls = Case::open_all(&site, End::Never, Term::Lasting).await?;
    let retiring = Case::open_all(&site, End::SignerRemoved, Term::Retiring).await?;

    let mut faults = Vec::new();
    for end in REVOCATIONS {
        let cases = Case::open_all(&site, end, Term::Lasting).await?;
        for case in &cases {
            revoke(&site, case).await?;
        }
        faults.extend(faults_of(&site, cases).await?);
    }
    // A change of the catalog makes streams check their credentials, and a reload forgets all TLS sessions. So neither
    // happens between the following ends and their checks.
    faults.extend(faults_of(&site, expired_cases(&site).await?).await?);

    let mut idle = Vec::new();
    for case in retiring.iter().filter(|case| case.credential.kind.is_certificate()) {
        idle.push(ports::Redis::connect(&site, &case.credential).await?);
    }
    site.remove_retiring_signers().await?;
    faults.extend(faults_of(&site, retiring).await?);
    faults.extend(faults_of(&site, controls).await?);
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    for mut connection in idle {
        ensure!(timeout(HANG_TIMEOUT, connection.receive()).await.context("an idle connection stays open")?.is_err());
    }
    site.cluster.finish().await
}

/// Returns the ports that serve a login token, of the four that take one.
async fn ports_serving(site: &Site, token: String) -> Result<usize> {
    let credential = Credential { bearer: Some(token), ..site.without_credentials(Kind::Login, "web") };
    let mut count = 0;
    for usage in Usage::new_connections() {
        count += usize::from(timeout(HANG_TIMEOUT, Session::open(site, &credential, usage)).await?.is_ok());
    }
    Ok(count)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_survives_an_upgrade_but_not_a_restore() -> Result<()> {
    let (old, new) = tokio::try_join!(Site::start(), Site::start())?;
    let directory = tempfile::tempdir()?;
    let backups = directory.path().display().to_string();
    for user in ["ann", "web"] {
        old.create_user(Kind::Login, user).await?;
    }
    expect(&old.cluster.endpoints(), &["backup", "create", &backups, "--users", "--only", "default"], 0).await?;
    expect(&new.cluster.endpoints(), &["backup", "restore", &backups, "--users"], 0).await?;
    let issued = old.log_in("web").await?;
    let of_0_1_1 = Claims { cluster_id: String::new(), ..issued.clone() };
    ensure!(ports_serving(&old, old.sign(&of_0_1_1)).await? == 4, "a token without a cluster id is refused");

    // The new cluster signs the old claims, as if it had the old secret.
    let current = new.log_in("web").await?;
    ensure!(ports_serving(&new, new.sign(&current)).await? == 4, "the restored user cannot log in");
    let mut stale = vec![Claims { cluster_id: issued.cluster_id.clone(), ..current }, issued];
    for user in new.operator.admin().latest().list_users(ListUsersRequest {}).await?.users {
        // 0.1.1 counts password versions from 1.
        for password_version in [1, of_0_1_1.password_version] {
            stale.push(Claims { user_id: user.user_id, password_version, ..of_0_1_1.clone() });
        }
    }
    for claims in stale {
        ensure!(ports_serving(&new, new.sign(&claims)).await? == 0, "the restored cluster accepts {claims:?}");
    }
    tokio::try_join!(old.cluster.finish(), new.cluster.finish()).map(drop)
}
