//! Creates and verifies credentials: passwords, short-lived login tokens, API keys and join tokens.
//!
//! Invariants: the cluster secret alone verifies a token, so every node accepts it, even after a restart; a token
//! names its cluster, because a restored cluster may have the same secret; only hashes of passwords and API keys are
//! stored.
//!
//! Not here: checking for expiry and revocation (`caller`).

use argon2::{Argon2, PasswordHash, PasswordHasher as _, PasswordVerifier as _};
use aws_lc_rs::{constant_time, digest, hmac, rand};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_net::tls::secret::ClusterSecret;
use kv_net::tls::validity::{TrustedKeys, Validity};
use prost::Message as _;

/// Prefixes that make tokens and API keys recognizable wherever they appear.
const TOKEN: &str = "kvtoken-";
const KEY: &str = "kvkey-";

const KEY_ID_BYTES: usize = 8;
const SECRET_BYTES: usize = 32;

/// Minimum password length. Shorter passwords are easy to guess.
pub const PASSWORD_CHARS_MIN: usize = 8;

/// Maximum password size. Longer passwords only add hashing cost.
pub const PASSWORD_BYTES_MAX: usize = 1024;

/// The highest costs of an imported password hash: KiB of memory, passes and lanes. Every login attempt pays them.
/// The memory is the most that RFC 9106 recommends, so that hashes from other systems and from backups are accepted.
const HASH_COSTS_MAX: [(&str, u32); 3] = [("m", 2 << 20), ("t", 64), ("p", 64)];

/// The signed content of a login token.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Claims {
    /// The user that logged in.
    #[prost(uint64, tag = "1")]
    pub user_id: u64,
    /// The version of the password that the token was issued for.
    #[prost(uint64, tag = "2")]
    pub password_version: u64,
    /// Expiry time in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "3")]
    pub expires_ms: u64,
    /// The cluster that issued the token. Empty in the tokens of 0.1.1 and earlier.
    #[prost(string, tag = "4")]
    pub cluster_id: String,
}

/// A login whose token has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    /// The user that logged in.
    pub user_id: u64,
    /// The version of the password that the user gave.
    pub password_version: u64,
    /// The token's expiry, and the cluster secret that signed it.
    pub validity: Validity,
}

/// The way in which an external issuer has identified a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExternalProof {
    /// A client certificate.
    Certificate,
    /// A JWT of the identity provider.
    Jwt,
}

/// The credential that a user presented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserCredential {
    /// A login token, issued in exchange for a password.
    Token(Login),
    /// An API key.
    Key {
        /// The API key's public id.
        id: String,
        /// The hash of the presented secret, to compare with the stored hash.
        hash: Vec<u8>,
    },
    /// An identity from a trusted external issuer: a client certificate or a JWT.
    Named {
        /// The user name.
        name: String,
        /// The roles that the issuer asserts. If empty, the roles of the local user with this name apply.
        roles: Vec<String>,
        /// The kind of credential.
        proof: ExternalProof,
        /// The credential's expiry, and the CA or the provider's key that signed it.
        validity: Validity,
    },
}

/// A kind of signed token. Each kind derives its own HMAC key from the cluster secret, so `purpose` must never change.
#[derive(Clone, Copy, Debug)]
struct TokenKind {
    prefix: &'static str,
    purpose: &'static str,
}

const TOKENS: TokenKind = TokenKind { prefix: TOKEN, purpose: "tokens" };
const JOIN_TOKENS: TokenKind = TokenKind { prefix: "kvjoin-", purpose: "invitations" };

impl TokenKind {
    fn key(self, secret: &ClusterSecret) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &secret.derive(self.purpose))
    }

    fn sign(self, secret: &ClusterSecret, message: &impl prost::Message) -> String {
        let message = message.encode_to_vec();
        let signature = hmac::sign(&self.key(secret), &message);
        format!("{}{}.{}", self.prefix, URL_SAFE_NO_PAD.encode(&message), URL_SAFE_NO_PAD.encode(signature))
    }

    /// Splits a token into message and signature. Returns `None` if it is not of this kind.
    fn parts(self, text: &str) -> Option<(Vec<u8>, Vec<u8>)> {
        let (message, signature) = text.trim().strip_prefix(self.prefix)?.split_once('.')?;
        Some((URL_SAFE_NO_PAD.decode(message).ok()?, URL_SAFE_NO_PAD.decode(signature).ok()?))
    }

    /// Returns the token's message if `secret` signed it.
    fn open<M: prost::Message + Default>(self, secret: &ClusterSecret, text: &str) -> Option<M> {
        let (message, signature) = self.parts(text)?;
        hmac::verify(&self.key(secret), &message, &signature).ok()?;
        M::decode(message.as_slice()).ok()
    }
}

/// Returns whether a token that names the cluster `named` may be used in this one. Earlier releases name none.
fn is_for_cluster(named: &str, cluster_id: &str) -> bool {
    named.is_empty() || named == cluster_id
}

/// Returns a signed login token.
#[must_use]
pub fn token(secret: &ClusterSecret, claims: &Claims) -> String {
    TOKENS.sign(secret, claims)
}

/// A join token: admits one new node to the cluster, and names the CA that the node must trust.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct JoinToken {
    /// The fingerprint of the cluster's CA.
    #[prost(string, tag = "1")]
    pub authority: String,
    /// A random id.
    #[prost(bytes = "vec", tag = "2")]
    pub number: Vec<u8>,
    /// Expiry time in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "3")]
    pub expires_ms: u64,
    /// The cluster that issued the token. Empty in the tokens of 0.1.1 and earlier.
    #[prost(string, tag = "4")]
    pub cluster_id: String,
}

impl JoinToken {
    /// Generates a token. Returns `None` if the system's random source fails.
    #[must_use]
    pub fn draw(cluster_id: String, authority: String, expires_ms: u64) -> Option<Self> {
        let mut number = vec![0; 16];
        rand::fill(&mut number).ok()?;
        Some(Self { authority, number, expires_ms, cluster_id })
    }

    /// Returns the signed text to give to the new node.
    #[must_use]
    pub fn text(&self, secret: &ClusterSecret) -> String {
        JOIN_TOKENS.sign(secret, self)
    }

    /// Verifies and decodes a token. Returns `None` unless one of `secrets` signed it for this cluster.
    #[must_use]
    pub fn open(secrets: &[ClusterSecret], cluster_id: &str, text: &str) -> Option<Self> {
        let token: Self = secrets.iter().find_map(|secret| JOIN_TOKENS.open(secret, text))?;
        is_for_cluster(&token.cluster_id, cluster_id).then_some(token)
    }

    /// Decodes a token without verifying it, for the joining node, which lacks the cluster secret.
    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        Self::decode(JOIN_TOKENS.parts(text)?.0.as_slice()).ok()
    }
}

/// Returns whether `text` has the prefix of a login token or an API key.
#[must_use]
pub fn is_one(text: &str) -> bool {
    text.starts_with(KEY) || text.starts_with(TOKEN)
}

/// Parses a bearer credential. Returns `None` for an unknown format, or a token that none of `secrets` signed for this
/// cluster.
#[must_use]
pub fn read(secrets: &TrustedKeys<ClusterSecret>, cluster_id: &str, text: &str) -> Option<UserCredential> {
    read_api_key(text).or_else(|| read_login(secrets, cluster_id, text).map(UserCredential::Token))
}

/// Parses an API key. Returns `None` for any other text.
#[must_use]
pub fn read_api_key(text: &str) -> Option<UserCredential> {
    let (id, secret) = text.strip_prefix(KEY)?.split_once('-')?;
    Some(UserCredential::Key { id: id.to_owned(), hash: hash(secret) })
}

fn read_login(secrets: &TrustedKeys<ClusterSecret>, cluster_id: &str, text: &str) -> Option<Login> {
    let (claims, signer) =
        secrets.iter().find_map(|(secret, signer)| Some((TOKENS.open::<Claims>(secret, text)?, signer)))?;
    is_for_cluster(&claims.cluster_id, cluster_id).then(|| Login {
        user_id: claims.user_id,
        password_version: claims.password_version,
        validity: Validity { expires_ms: claims.expires_ms, signer: Some(signer.clone()) },
    })
}

fn hash(secret: &str) -> Vec<u8> {
    digest::digest(&digest::SHA256, secret.as_bytes()).as_ref().to_vec()
}

/// Compares two hashes in constant time.
#[must_use]
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    constant_time::verify_slices_are_equal(one, other).is_ok()
}

/// A newly generated API key.
pub struct NewApiKey {
    /// The public id.
    pub id: String,
    /// The complete API key, as the client presents it.
    pub text: String,
    /// The hash of the secret part, which the catalog stores.
    pub hash: Vec<u8>,
}

impl NewApiKey {
    /// Generates an API key. Returns `None` if the system's random source fails.
    #[must_use]
    pub fn draw() -> Option<Self> {
        let mut id = [0; KEY_ID_BYTES];
        let mut secret = [0; SECRET_BYTES];
        rand::fill(&mut id).ok()?;
        rand::fill(&mut secret).ok()?;
        let id: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
        let secret = URL_SAFE_NO_PAD.encode(secret);
        Some(Self { text: format!("{KEY}{id}-{secret}"), hash: hash(&secret), id })
    }
}

/// Hashes a password with Argon2, which is deliberately slow. Returns `None` if the system's random source fails.
#[must_use]
pub fn hash_password(password: &str) -> Option<String> {
    let mut salt = [0; 16];
    rand::fill(&mut salt).ok()?;
    Some(Argon2::default().hash_password_with_salt(password.as_bytes(), &salt).ok()?.to_string())
}

/// Returns whether `text` is an Argon2 password hash that a node can afford to verify.
#[must_use]
pub fn is_password_hash(text: &str) -> bool {
    let Ok(hash) = PasswordHash::new(text) else { return false };
    let is_affordable = HASH_COSTS_MAX.iter().all(|(cost, most)| {
        let mut given = hash.params.iter().filter(|(name, _)| name.as_str() == *cost);
        given.all(|(_, value)| value.decimal().is_ok_and(|value| value <= *most))
    });
    hash.algorithm.as_str().starts_with("argon2") && is_affordable
}

/// Verifies a password against its stored hash. An empty hash takes equally long, so that timing does not reveal which
/// users have passwords.
#[must_use]
pub fn is_password(password: &str, kept: &str) -> bool {
    const DUMMY_HASH: &str =
        "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
    let is_theirs = !kept.is_empty();
    let kept = PasswordHash::new(if is_theirs { kept } else { DUMMY_HASH });
    let fits = kept.is_ok_and(|kept| Argon2::default().verify_password(password.as_bytes(), &kept).is_ok());
    fits && is_theirs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims(cluster_id: &str) -> Claims {
        Claims { user_id: 7, password_version: 2, expires_ms: 1_000, cluster_id: cluster_id.to_owned() }
    }

    #[test]
    fn a_token_verifies_only_with_its_secret_and_cannot_be_altered() {
        let (ours, other) = (ClusterSecret::generate().unwrap(), ClusterSecret::generate().unwrap());
        let text = token(&ours, &claims("here"));
        let both = TrustedKeys::new(vec![other.clone(), ours.clone()]);
        let validity = Validity { expires_ms: 1_000, signer: both.signer_of(&ours).cloned() };
        let login = Login { user_id: 7, password_version: 2, validity };
        assert_eq!(read(&both, "here", &text), Some(UserCredential::Token(login)));
        assert_eq!(read(&TrustedKeys::new(vec![other]), "here", &text), None);
        let forged = token(&ClusterSecret::generate().unwrap(), &Claims { user_id: 1, ..claims("here") });
        let (claims, _) = forged.split_once('.').unwrap();
        let (_, signature) = text.split_once('.').unwrap();
        assert_eq!(read(&both, "here", &format!("{claims}.{signature}")), None);
    }

    #[test]
    fn a_token_of_another_cluster_with_the_same_secret_is_refused() {
        let secret = ClusterSecret::generate().unwrap();
        let secrets = TrustedKeys::new(vec![secret.clone()]);
        for (issuer, is_accepted) in [("here", true), ("there", false), ("", true)] {
            assert_eq!(read(&secrets, "here", &token(&secret, &claims(issuer))).is_some(), is_accepted, "{issuer}");
            let join_token = JoinToken::draw(issuer.into(), "sha256:00".into(), 7).unwrap().text(&secret);
            assert_eq!(JoinToken::open(secrets.keys(), "here", &join_token).is_some(), is_accepted, "{issuer}");
        }
    }

    #[test]
    fn an_invitation_is_not_accepted_as_a_token() {
        let secret = ClusterSecret::generate().unwrap();
        let join_token = JoinToken::draw("here".into(), "sha256:00".into(), 7).unwrap();
        let text = join_token.text(&secret);
        assert_eq!(JoinToken::read(&text), Some(join_token.clone()));
        assert_eq!(JoinToken::open(std::slice::from_ref(&secret), "here", &text), Some(join_token));
        assert_eq!(JoinToken::open(&[ClusterSecret::generate().unwrap()], "here", &text), None);
        assert_eq!(read(&TrustedKeys::new(vec![secret]), "here", &text.replace("kvjoin-", TOKEN)), None);
    }

    #[test]
    fn an_api_key_is_identified_by_its_hash() {
        let key = NewApiKey::draw().unwrap();
        let Some(UserCredential::Key { id, hash }) = read_api_key(&key.text) else { panic!("it is a key") };
        assert!(id == key.id && is_same(&hash, &key.hash));
        let other = NewApiKey::draw().unwrap();
        assert!(!is_same(&other.hash, &key.hash));
        assert_eq!(read_api_key("kvkey-0011"), None);
        assert_eq!(read_api_key("something else"), None);
    }

    #[test]
    fn a_password_is_verified_against_its_hash() {
        let kept = hash_password("correct horse").unwrap();
        assert!(is_password_hash(&kept) && !is_password_hash("correct horse"));
        assert!(is_password("correct horse", &kept) && !is_password("correct mule", &kept));
        assert!(!is_password("", "") && !is_password("x", "damaged"));
    }

    #[test]
    fn a_hash_that_would_exhaust_the_node_is_not_imported() {
        let accepts = |costs| is_password_hash(&format!("$argon2id$v=19${costs}$AAAAAAAAAAA$AAAAAAAAAAAAAAAA"));
        assert!(accepts("m=2097152,t=64,p=64"));
        for costs in ["m=4294967295,t=1,p=1", "m=8,t=4294967295,p=1", "m=8,t=1,p=4294967295", "m=8,m=2097153"] {
            assert!(!accepts(costs), "{costs}");
        }
    }
}
