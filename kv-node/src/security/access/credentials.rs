//! What users prove themselves by: passwords, tokens that stand for one for a while, and keys of programs.
//!
//! Invariants: a token is verified by the cluster's secret alone, so every node takes it, also after restarts; nothing is stored that
//! somebody could log in with.
//!
//! Not here: whether what was proven still holds (caller).

use argon2::Argon2;
use argon2::password_hash::{PasswordHash, PasswordHasher as _, PasswordVerifier as _, SaltString};
use aws_lc_rs::{constant_time, digest, hmac, rand};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_net::tls::secret::ClusterSecret;
use prost::Message as _;

/// What tokens and keys begin with, so that one is known wherever it turns up.
const TOKEN: &str = "kvtoken-";
const KEY: &str = "kvkey-";

const KEY_ID_BYTES: usize = 8;
const SECRET_BYTES: usize = 32;

/// Shorter ones are guessed.
pub const PASSWORD_CHARS_MIN: usize = 8;

/// Longer ones only cost.
pub const PASSWORD_BYTES_MAX: usize = 1024;

/// What a token says.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Claims {
    /// Whom it is of.
    #[prost(uint64, tag = "1")]
    pub user_id: u64,
    /// That of the password it was given for.
    #[prost(uint64, tag = "2")]
    pub password_version: u64,
    /// Milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub expires_ms: u64,
}

/// What a caller shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shown {
    /// Given for a password.
    Token(Claims),
    /// A program's, with the hash of its secret part.
    Key {
        /// Which.
        id: String,
        /// To compare with the one that is kept.
        hash: Vec<u8>,
    },
    /// Proved to another authority that the cluster believes: by a certificate, or by a token of an identity provider.
    Named {
        /// Who.
        name: String,
        /// As that authority says; none: those that the user of this name has.
        roles: Vec<String>,
        /// Milliseconds since 1970; 0: with the connection.
        expires_ms: u64,
    },
}

/// What the cluster's secret signs, each with a key of its own.
#[derive(Clone, Copy, Debug)]
struct Signed {
    prefix: &'static str,
    purpose: &'static str,
}

const TOKENS: Signed = Signed { prefix: TOKEN, purpose: "tokens" };
const INVITATIONS: Signed = Signed { prefix: "kvjoin-", purpose: "invitations" };

impl Signed {
    fn key(self, secret: &ClusterSecret) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &secret.derive(self.purpose))
    }

    fn sign(self, secret: &ClusterSecret, message: &impl prost::Message) -> String {
        let message = message.encode_to_vec();
        let signature = hmac::sign(&self.key(secret), &message);
        format!("{}{}.{}", self.prefix, URL_SAFE_NO_PAD.encode(&message), URL_SAFE_NO_PAD.encode(signature))
    }

    /// Message and signature of a text; None if it is none of these.
    fn parts(self, text: &str) -> Option<(Vec<u8>, Vec<u8>)> {
        let (message, signature) = text.trim().strip_prefix(self.prefix)?.split_once('.')?;
        Some((URL_SAFE_NO_PAD.decode(message).ok()?, URL_SAFE_NO_PAD.decode(signature).ok()?))
    }

    /// What one of the secrets signed.
    fn open<M: prost::Message + Default>(self, secrets: &[ClusterSecret], text: &str) -> Option<M> {
        let (message, signature) = self.parts(text)?;
        let is_ours = |secret| hmac::verify(&self.key(secret), &message, &signature).is_ok();
        if secrets.iter().any(is_ours) { M::decode(message.as_slice()).ok() } else { None }
    }
}

/// A token as its user shows it.
#[must_use]
pub fn token(secret: &ClusterSecret, claims: Claims) -> String {
    TOKENS.sign(secret, &claims)
}

/// What lets one new node into a cluster, and tells it whom to trust there.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Invitation {
    /// The fingerprint of the cluster's authority.
    #[prost(string, tag = "1")]
    pub authority: String,
    /// Drawn at random.
    #[prost(bytes = "vec", tag = "2")]
    pub number: Vec<u8>,
    /// Milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub expires_ms: u64,
}

impl Invitation {
    /// A new one; None if the system has no random bytes.
    #[must_use]
    pub fn draw(authority: String, expires_ms: u64) -> Option<Self> {
        let mut number = vec![0; 16];
        rand::fill(&mut number).ok()?;
        Some(Self { authority, number, expires_ms })
    }

    /// As a node is given it.
    #[must_use]
    pub fn text(&self, secret: &ClusterSecret) -> String {
        INVITATIONS.sign(secret, self)
    }

    /// For members: None if no secret of the cluster made it.
    #[must_use]
    pub fn open(secrets: &[ClusterSecret], text: &str) -> Option<Self> {
        INVITATIONS.open(secrets, text)
    }

    /// For the node that was given it, which cannot check more.
    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        Self::decode(INVITATIONS.parts(text)?.0.as_slice()).ok()
    }
}

/// Whether a text is meant to be a token or a key of a cluster.
#[must_use]
pub fn is_one(text: &str) -> bool {
    text.starts_with(KEY) || text.starts_with(TOKEN)
}

/// Reads what stands after `Bearer`; None if it is none of ours, or if no secret of the cluster made it.
#[must_use]
pub fn read(secrets: &[ClusterSecret], text: &str) -> Option<Shown> {
    if let Some(rest) = text.strip_prefix(KEY) {
        let (id, secret) = rest.split_once('-')?;
        return Some(Shown::Key { id: id.to_owned(), hash: hash(secret) });
    }
    TOKENS.open(secrets, text).map(Shown::Token)
}

fn hash(secret: &str) -> Vec<u8> {
    digest::digest(&digest::SHA256, secret.as_bytes()).as_ref().to_vec()
}

/// Whether two hashes are the same, in a time that tells nothing of them.
#[must_use]
pub fn is_same(one: &[u8], other: &[u8]) -> bool {
    constant_time::verify_slices_are_equal(one, other).is_ok()
}

/// A new key of a program.
pub struct NewKey {
    /// Its id.
    pub id: String,
    /// As the program shows it.
    pub text: String,
    /// What is kept of it.
    pub hash: Vec<u8>,
}

impl NewKey {
    /// Draws one; None if the system has no random bytes.
    #[must_use]
    pub fn draw() -> Option<Self> {
        let (mut id, mut secret) = ([0; KEY_ID_BYTES], [0; SECRET_BYTES]);
        rand::fill(&mut id).ok()?;
        rand::fill(&mut secret).ok()?;
        let id: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
        let secret = URL_SAFE_NO_PAD.encode(secret);
        Some(Self { text: format!("{KEY}{id}-{secret}"), hash: hash(&secret), id })
    }
}

/// What is kept of a password; None if the system has no random bytes. Takes long, as it should.
#[must_use]
pub fn hash_password(password: &str) -> Option<String> {
    let mut salt = [0; 16];
    rand::fill(&mut salt).ok()?;
    let salt = SaltString::encode_b64(&salt).ok()?;
    Some(Argon2::default().hash_password(password.as_bytes(), &salt).ok()?.to_string())
}

/// Whether a text is what is kept of some password.
#[must_use]
pub fn is_password_hash(text: &str) -> bool {
    PasswordHash::new(text).is_ok_and(|hash| hash.algorithm.as_str().starts_with("argon2"))
}

/// Whether a password is the one that this was kept of. Takes as long without one, so that nobody learns who has one.
#[must_use]
pub fn is_password(password: &str, kept: &str) -> bool {
    const NOBODYS: &str =
        "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
    let is_theirs = !kept.is_empty();
    let kept = PasswordHash::new(if is_theirs { kept } else { NOBODYS });
    let fits = kept.is_ok_and(|kept| Argon2::default().verify_password(password.as_bytes(), &kept).is_ok());
    fits && is_theirs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_holds_for_whoever_knows_the_secret_and_cannot_be_changed() {
        let (ours, other) = (ClusterSecret::generate().unwrap(), ClusterSecret::generate().unwrap());
        let claims = Claims { user_id: 7, password_version: 2, expires_ms: 1_000 };
        let text = token(&ours, claims);
        assert_eq!(read(&[other.clone(), ours.clone()], &text), Some(Shown::Token(claims)));
        assert_eq!(read(&[other], &text), None);
        let forged = token(&ClusterSecret::generate().unwrap(), Claims { user_id: 1, ..claims });
        let (claims, _) = forged.split_once('.').unwrap();
        let (_, signature) = text.split_once('.').unwrap();
        assert_eq!(read(&[ours], &format!("{claims}.{signature}")), None);
    }

    #[test]
    fn an_invitation_is_no_token() {
        let secret = ClusterSecret::generate().unwrap();
        let invitation = Invitation::draw("sha256:00".into(), 7).unwrap();
        let text = invitation.text(&secret);
        assert_eq!(Invitation::read(&text), Some(invitation.clone()));
        assert_eq!(Invitation::open(std::slice::from_ref(&secret), &text), Some(invitation));
        assert_eq!(Invitation::open(&[ClusterSecret::generate().unwrap()], &text), None);
        assert_eq!(read(&[secret], &text.replace("kvjoin-", TOKEN)), None);
    }

    #[test]
    fn a_key_is_known_by_its_hash() {
        let key = NewKey::draw().unwrap();
        let Some(Shown::Key { id, hash }) = read(&[], &key.text) else { panic!("it is a key") };
        assert!(id == key.id && is_same(&hash, &key.hash));
        let other = NewKey::draw().unwrap();
        assert!(!is_same(&other.hash, &key.hash));
        assert_eq!(read(&[], "kvkey-0011"), None);
        assert_eq!(read(&[], "something else"), None);
    }

    #[test]
    fn a_password_is_known_by_what_was_kept_of_it_alone() {
        let kept = hash_password("correct horse").unwrap();
        assert!(is_password_hash(&kept) && !is_password_hash("correct horse"));
        assert!(is_password("correct horse", &kept) && !is_password("correct mule", &kept));
        assert!(!is_password("", "") && !is_password("x", "damaged"));
    }
}
