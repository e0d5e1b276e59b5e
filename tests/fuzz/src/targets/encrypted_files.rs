//! The files of RocksDB, through kv-env's C++ file system: round trips, damaged and foreign headers, and torn
//! manifests.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use aws_lc_rs::cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::hmac;
use kv_env::Environment;
use kv_env::keys::{BytesByKey, StorageKeys};
use rocksdb::{DB, Options, WriteOptions};

use crate::support::{KEY, Seeds, join, split, storage_keys, temporary_file};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "encrypted-files",
    parsers: &[
        Parser { check: round_trip, seeds: round_trip_seeds },
        Parser { check: damaged_file, seeds: damaged_file_seeds },
        Parser { check: damaged_manifest, seeds: damaged_manifest_seeds },
    ],
    words: "",
};

// The format is described in docs/internals/disk-layout.md.
const MAGIC: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xffkv-data\n";
const HEADER_BYTES: usize = 4096;
const SALT_OFFSET: usize = 24;
const SALT_BYTES: usize = 32;
const AES_BLOCK_BYTES: usize = 16;

const MANIFEST: &str = "MANIFEST-000001";
/// RocksDB's options hold no user data, and are never encrypted.
const OPTIONS: &str = "OPTIONS-000001";
const NAMES: [&str; 4] = ["1.sst", "1.blob", MANIFEST, OPTIONS];

/// The number of keys in a [`StoredDatabase`].
const FLUSHES: u8 = 3;

/// Splits bytes into pairs of 16-bit numbers.
fn pairs(bytes: &[u8]) -> impl Iterator<Item = [usize; 2]> {
    bytes
        .as_chunks::<4>()
        .0
        .iter()
        .map(|&[a, b, c, d]| [[a, b], [c, d]].map(|number| u16::from_le_bytes(number).into()))
}

fn encode_pairs(pairs: &[[u16; 2]]) -> Vec<u8> {
    pairs.as_flattened().iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn write(environment: &Environment, path: &Path, pieces: &[Vec<u8>]) {
    let mut writer = environment.create(path).unwrap();
    pieces.iter().for_each(|piece| writer.append(piece).unwrap());
    writer.start_writeback().unwrap();
    writer.close().unwrap();
}

/// Decrypts a whole file without kv-env.
fn decrypt(file: &[u8]) -> Vec<u8> {
    assert!(file.starts_with(MAGIC));
    let label = [b"data key", &file[SALT_OFFSET..][..SALT_BYTES]].concat();
    let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &KEY), &label);
    let cipher = EncryptingKey::ctr(UnboundCipherKey::new(&AES_256, key.as_ref()).unwrap()).unwrap();
    let counter = ((HEADER_BYTES / AES_BLOCK_BYTES) as u128).to_be_bytes();
    let mut content = file[HEADER_BYTES..].to_vec();
    cipher.less_safe_encrypt(&mut content, EncryptionContext::Iv128(counter.into())).unwrap();
    content
}

/// The first field selects a name and whether to encrypt, and lists the offsets and lengths of reads. Each further
/// field is an append: a count of repetitions, and bytes. Reads return the written bytes, and the file has its format.
fn round_trip(input: &[u8]) -> Option<()> {
    let fields = split(input);
    let (&[name, encrypts], reads) = fields[0].split_first_chunk::<2>()?;
    let (name, encrypts) = (*NAMES.get(usize::from(name))?, encrypts % 2 == 1);
    let repeated = |field: &&[u8]| field.split_first().map(|(count, bytes)| bytes.repeat(usize::from(count % 32)));
    let pieces: Vec<_> = fields[1..].iter().map(repeated).collect::<Option<_>>()?;
    let content = pieces.concat();
    let is_encrypted = encrypts && name != OPTIONS;
    // No plaintext file of RocksDB starts like a header.
    if !is_encrypted && content.starts_with(MAGIC) {
        return None;
    }
    let (_directory, path) = temporary_file(name, b"replaced");
    let environment = Environment::disk(&storage_keys(encrypts));
    write(&environment, &path, &pieces);
    let file = fs::read(&path).unwrap();
    assert!(content == if is_encrypted { decrypt(&file) } else { file });
    let reader = environment.open(&path).unwrap();
    // RocksDB reports an error for a read of no bytes.
    for [offset, length] in pairs(reads).filter(|[_, length]| *length > 0) {
        let rest = content.get(offset..).unwrap_or_default();
        assert!(reader.read_at(offset as u64, length).unwrap() == rest[..length.min(rest.len())]);
    }
    Some(())
}

fn round_trip_seeds() -> Seeds {
    let reads = encode_pairs(&[[0, 1], [0, 9000], [15, 2], [17, 47], [4095, 33], [9000, 1]]);
    let long = [&[31], &[b'x'; 150][..]].concat();
    let seed = |settings: [u8; 2]| join(&[&[&settings, &reads[..]].concat(), b"\x01first", b"\x00", &long, b"\x03end"]);
    [[0, 0], [0, 1], [1, 1], [2, 1], [3, 1]].map(seed).into()
}

/// The damage that a power loss or a faulty disk does to a file. Its encoding is a list of [`pairs`].
struct Damage {
    /// The number of bytes at the end that are zeros instead of their content.
    zeroed_bytes: usize,
    /// The number of bytes that are then cut off.
    cut_bytes: usize,
    /// Offsets, and the bits that are flipped there.
    flips: Vec<[usize; 2]>,
}

impl Damage {
    fn decode(input: &[u8]) -> Option<Self> {
        let mut pairs = pairs(input);
        let [zeroed_bytes, cut_bytes] = pairs.next()?;
        Some(Self { zeroed_bytes, cut_bytes, flips: pairs.collect() })
    }

    fn apply(&self, intact: &[u8]) -> Option<Vec<u8>> {
        let mut file = intact.to_vec();
        for &[offset, bits] in &self.flips {
            file[offset % intact.len()] ^= bits as u8;
        }
        file[intact.len().checked_sub(self.zeroed_bytes)?..].fill(0);
        file.truncate(intact.len().checked_sub(self.cut_bytes)?);
        Some(file)
    }
}

/// The input selects a name and the reader's keys, and damages an encrypted file. The file is decrypted only if its
/// header is intact and names the reader's key. It is taken for plaintext only if the reader sees no header.
fn damaged_file(input: &[u8]) -> Option<()> {
    static INTACT: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let (_directory, path) = temporary_file(MANIFEST, b"");
        write(&Environment::disk(&storage_keys(true)), &path, &[(0..100).collect()]);
        fs::read(path).unwrap()
    });
    let (&[name, choice], damage) = input.split_first_chunk::<2>()?;
    let name = *NAMES.get(usize::from(name))?;
    let key = *[Some((1, KEY)), Some((1, [8; 32])), Some((2, [8; 32])), None].get(usize::from(choice))?;
    let keys = StorageKeys::default();
    keys.set(key.into_iter().collect(), None);
    let file = Damage::decode(damage)?.apply(&INTACT)?;
    let (directory, path) = temporary_file(name, &file);

    let environment = Environment::disk(&keys);
    let content = environment.open(&path).ok().map(|reader| reader.read_at(0, file.len() + 1).unwrap());
    let mut sizes = BytesByKey::new();
    let measured = environment.add_bytes_by_key(directory.path(), &mut sizes);
    // A node without keys looks for a header only in manifests.
    let sees_header = file.starts_with(MAGIC) && name != OPTIONS && (key.is_some() || name == MANIFEST);
    if !sees_header {
        assert!(content.as_ref() == Some(&file));
    } else if file.starts_with(&INTACT[..HEADER_BYTES]) {
        assert!(content == (key == Some((1, KEY))).then(|| decrypt(&file)));
        assert_eq!(sizes, BytesByKey::from([(Some(1), (file.len() - HEADER_BYTES) as u64)]));
    } else {
        // With a matching checksum, a header may name another key. It must still not decrypt.
        assert!(content.is_none() && (measured.is_err() || !sizes.contains_key(&None)));
    }
    Some(())
}

fn damaged_file_seeds() -> Seeds {
    let damages: [&[[u16; 2]]; 5] =
        [&[[0, 0]], &[[9, 3], [4100, 1]], &[[0, 101]], &[[0, 0], [23, 3]], &[[0, 0], [8, 1]]];
    let settings: [[u8; 2]; 6] = [[0, 0], [1, 1], [2, 2], [2, 3], [0, 3], [3, 0]];
    settings.iter().flat_map(|settings| damages.map(|damage| [settings, &encode_pairs(damage)[..]].concat())).collect()
}

/// The files of a database in which each flush has added one key, with its value in a blob file.
struct StoredDatabase {
    files: Vec<(OsString, Vec<u8>)>,
    manifest_name: String,
    /// The length of the manifest before the first flush, and after each.
    manifest_lengths: Vec<usize>,
}

fn options(environment: &Environment) -> Options {
    let mut options = Options::default();
    options.set_env(environment.rocksdb());
    options.create_if_missing(true);
    options.set_enable_blob_files(true);
    options.set_max_file_opening_threads(1);
    // Without a limit, RocksDB opens a read-only database of one table in a mode that finds no blobs.
    options.set_max_open_files(20);
    options
}

impl StoredDatabase {
    fn new(encrypts: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let environment = Environment::disk(&storage_keys(encrypts));
        let database = DB::open(&options(&environment), &directory).unwrap();
        let manifest_name = fs::read_to_string(directory.path().join("CURRENT")).unwrap().trim().to_owned();
        let manifest_length = || fs::read(directory.path().join(&manifest_name)).unwrap().len();
        let mut manifest_lengths = vec![manifest_length()];
        let mut unlogged = WriteOptions::default();
        unlogged.disable_wal(true);
        for key in 0..FLUSHES {
            database.put_opt([key], [key; 40], &unlogged).unwrap();
            database.flush().unwrap();
            manifest_lengths.push(manifest_length());
        }
        drop(database);
        let entries = fs::read_dir(&directory).unwrap().map(Result::unwrap);
        let needed = entries.filter(|entry| entry.file_name() != "LOG");
        let files = needed.map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap())).collect();
        Self { files, manifest_name, manifest_lengths }
    }
}

/// The input selects whether a database is encrypted, and damages its manifest. If the database opens, it has the state
/// after some flush, and no flush before the damage is lost. A torn append never prevents it from opening.
fn damaged_manifest(input: &[u8]) -> Option<()> {
    static DATABASES: LazyLock<[StoredDatabase; 2]> = LazyLock::new(|| [false, true].map(StoredDatabase::new));
    let (encrypts, damage) = input.split_first()?;
    let stored = DATABASES.get(usize::from(*encrypts))?;
    let damage = Damage::decode(damage)?;
    let (_, intact) = stored.files.iter().find(|(name, _)| *name == *stored.manifest_name).unwrap();
    let manifest = damage.apply(intact)?;
    let (directory, _) = temporary_file(&stored.manifest_name, &manifest);
    for (name, content) in stored.files.iter().filter(|(name, _)| *name != *stored.manifest_name) {
        fs::write(directory.path().join(name), content).unwrap();
    }
    let intact_bytes = manifest.iter().zip(intact).take_while(|(byte, original)| byte == original).count();
    let intact_states = stored.manifest_lengths.iter().filter(|length| **length <= intact_bytes).count();

    let environment = Environment::disk(&storage_keys(true));
    let database = match DB::open_for_read_only(&options(&environment), &directory, false) {
        Ok(database) => database,
        Err(error) => {
            assert!(intact_states == 0 || !damage.flips.is_empty(), "{error}");
            return None;
        }
    };
    let values: Vec<_> = (0..FLUSHES).map(|key| database.get([key]).unwrap()).collect();
    let flushes = values.iter().flatten().count();
    assert!((0..).zip(&values[..flushes]).all(|(key, value)| *value == Some(vec![key; 40])));
    assert!(flushes + 1 >= intact_states);
    Some(())
}

fn damaged_manifest_seeds() -> Seeds {
    let damages: [&[[u16; 2]]; 5] = [&[[0, 0]], &[[30, 0]], &[[0, 30]], &[[200, 20]], &[[0, 0], [300, 0]]];
    let seeds = |encrypts: u8| damages.map(|damage| [&[encrypts], &encode_pairs(damage)[..]].concat());
    [seeds(0), seeds(1)].concat()
}
