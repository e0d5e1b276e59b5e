// A RocksDB file system in which encrypted and plaintext files coexist.
//
// RocksDB's own EncryptedFileSystem expects a header in every file, so it cannot open an existing database. This one
// reuses its file classes, and returns plaintext files unwrapped. The format and the cipher are in cipher.rs.
//
// Invariant: no exception reaches RocksDB.

#include "kv-env/src/file_system.h"

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <limits>

#include "kv-env/src/bridge.rs.h"
#include "kv-env/src/directory_sync.h"
#include "rocksdb/env_encryption.h"

namespace kv {
namespace {

using rocksdb::FileOptions;
using rocksdb::IODebugContext;
using rocksdb::IOOptions;
using rocksdb::IOStatus;
using rocksdb::Status;

// Runs code that calls Rust, and converts its error to a status.
template <typename Call>
IOStatus guarded(const rocksdb::Slice& subject, Call call) {
  try {
    return call();
  } catch (const rust::Error& error) {
    return IOStatus::IOError(subject, error.what());
  }
}

class CipherStream final : public rocksdb::BlockAccessCipherStream {
 public:
  explicit CipherStream(rust::Box<FileCipher> cipher) : cipher_(std::move(cipher)) {}

  Status Encrypt(uint64_t offset, char* data, size_t size) override {
    return guarded("AES failed", [&] {
      if (size > 0) cipher_->apply(offset, {reinterpret_cast<uint8_t*>(data), size});
      return IOStatus::OK();
    });
  }

  Status Decrypt(uint64_t offset, char* data, size_t size) override { return Encrypt(offset, data, size); }

 private:
  // Only the base class's block-by-block Encrypt and Decrypt would call these.
  size_t BlockSize() override { return 1; }
  void AllocateScratch(std::string&) override {}
  Status EncryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }
  Status DecryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }

  rust::Box<FileCipher> cipher_;
};

template <typename Encrypted, typename File>
void wrap(std::unique_ptr<File>* file, rust::Box<FileCipher> cipher, size_t header_size) {
  *file = std::make_unique<Encrypted>(std::move(*file), std::make_unique<CipherStream>(std::move(cipher)), header_size);
}

// Ends a manifest before its torn tail (manifest.rs). RocksDB reads a manifest only with Read, never with direct I/O.
class LimitedFile final : public rocksdb::FSSequentialFileOwnerWrapper {
 public:
  LimitedFile(std::unique_ptr<rocksdb::FSSequentialFile> file, uint64_t limit)
      : FSSequentialFileOwnerWrapper(std::move(file)), remaining_(limit) {}

  IOStatus Read(size_t size, const IOOptions& options, rocksdb::Slice* result, char* scratch,
                IODebugContext* debug) override {
    IOStatus status = target()->Read(std::min<uint64_t>(size, remaining_), options, result, scratch, debug);
    if (status.ok()) remaining_ -= result->size();
    return status;
  }

 private:
  uint64_t remaining_;
};

// RocksDB advises the kernel not to read ahead in blob files, and does not read ahead itself. But a scan reads each blob
// file in order, so it would wait for the disk once per value.
class FileWithReadahead final : public rocksdb::FSRandomAccessFileOwnerWrapper {
 public:
  using FSRandomAccessFileOwnerWrapper::FSRandomAccessFileOwnerWrapper;

  void Hint(AccessPattern /*pattern*/) override {}
};

// Appends from memory that is aligned for direct I/O. The size of a header is a power of two.
IOStatus append_header(rocksdb::FSWritableFile& file, const rust::Vec<uint8_t>& header) {
  const std::unique_ptr<void, void (*)(void*)> block(std::aligned_alloc(header.size(), header.size()), std::free);
  if (!block) return IOStatus::IOError("out of memory");
  std::memcpy(block.get(), header.data(), header.size());
  return file.Append({static_cast<const char*>(block.get()), header.size()}, {}, nullptr);
}

class EncryptingFileSystem final : public rocksdb::FileSystemWrapper {
 public:
  EncryptingFileSystem(rust::Box<StorageKeys> keys, std::shared_ptr<std::mutex> creating)
      : FileSystemWrapper(with_deferred_directory_syncs(Default())),
        keys_(std::move(keys)),
        creating_(std::move(creating)) {}

  const char* Name() const override { return "EncryptingFileSystem"; }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& options,
                           std::unique_ptr<rocksdb::FSWritableFile>* file, IODebugContext* debug) override {
    const std::lock_guard lock(*creating_);
    return guarded(path, [&] {
      auto cipher = cipher_for_new_file(*keys_, bytes(path));
      const auto header = cipher->header();
      IOStatus status = target()->NewWritableFile(path, options, file, debug);
      if (!status.ok()) return status;
      if (!header.empty()) {
        status = append_header(**file, header);
        wrap<rocksdb::EncryptedWritableFile>(file, std::move(cipher), header.size());
      }
      guard_output(path, file);
      return status;
    });
  }

  IOStatus NewSequentialFile(const std::string& path, const FileOptions& options,
                             std::unique_ptr<rocksdb::FSSequentialFile>* file, IODebugContext* debug) override {
    return guarded(path, [&] {
      IOStatus status = target()->NewSequentialFile(path, options, file, debug);
      if (!status.ok()) return status;
      auto cipher = cipher_of_file(*keys_, bytes(path));
      const size_t header_size = cipher->header().size();
      const uint64_t limit = read_limit(*cipher, bytes(path));
      if (header_size > 0) {
        // Direct reads name their position.
        if (!(*file)->use_direct_io()) status = (*file)->Skip(header_size);
        wrap<rocksdb::EncryptedSequentialFile>(file, std::move(cipher), header_size);
      }
      if (limit < std::numeric_limits<uint64_t>::max()) *file = std::make_unique<LimitedFile>(std::move(*file), limit);
      return status;
    });
  }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options,
                               std::unique_ptr<rocksdb::FSRandomAccessFile>* file, IODebugContext* debug) override {
    return guarded(path, [&] {
      IOStatus status = target()->NewRandomAccessFile(path, options, file, debug);
      if (!status.ok()) return status;
      auto cipher = cipher_of_file(*keys_, bytes(path));
      const size_t header_size = cipher->header().size();
      if (header_size > 0) wrap<rocksdb::EncryptedRandomAccessFile>(file, std::move(cipher), header_size);
      if (path.ends_with(".blob")) *file = std::make_unique<FileWithReadahead>(std::move(*file));
      return status;
    });
  }

  // Changing an encrypted file would reuse its keystream. With the node's options, RocksDB never needs to.
  IOStatus ReopenWritableFile(const std::string& path, const FileOptions& options,
                              std::unique_ptr<rocksdb::FSWritableFile>* file, IODebugContext* debug) override {
    return guarded(path, [&] {
      if (header_bytes(*keys_, bytes(path)) > 0) return IOStatus::NotSupported(path, "encrypted files cannot change");
      return target()->ReopenWritableFile(path, options, file, debug);
    });
  }

  IOStatus NewRandomRWFile(const std::string& path, const FileOptions&, std::unique_ptr<rocksdb::FSRandomRWFile>*,
                           IODebugContext*) override {
    return IOStatus::NotSupported(path, "files cannot be overwritten");
  }

  IOStatus GetFileSize(const std::string& path, const IOOptions& options, uint64_t* size,
                       IODebugContext* debug) override {
    return guarded(path, [&] {
      IOStatus status = target()->GetFileSize(path, options, size, debug);
      if (status.ok()) *size -= std::min<uint64_t>(*size, header_bytes(*keys_, bytes(path)));
      return status;
    });
  }

 private:
  rust::Box<StorageKeys> keys_;
  std::shared_ptr<std::mutex> creating_;
};

// SstFileWriter syncs its file and evicts it from the page cache, and the C API cannot turn that off.
class UnsyncedFile final : public rocksdb::FSWritableFileOwnerWrapper {
 public:
  using FSWritableFileOwnerWrapper::FSWritableFileOwnerWrapper;

  IOStatus Sync(const IOOptions&, IODebugContext*) override { return IOStatus::OK(); }
  IOStatus InvalidateCache(size_t, size_t) override { return IOStatus::OK(); }
};

class UnsyncedFileSystem final : public rocksdb::FileSystemWrapper {
 public:
  using FileSystemWrapper::FileSystemWrapper;

  const char* Name() const override { return "UnsyncedFileSystem"; }

  IOStatus NewWritableFile(const std::string& path, const FileOptions& options,
                           std::unique_ptr<rocksdb::FSWritableFile>* file, IODebugContext* debug) override {
    IOStatus status = target()->NewWritableFile(path, options, file, debug);
    if (status.ok()) *file = std::make_unique<UnsyncedFile>(std::move(*file));
    return status;
  }
};

}  // namespace

std::shared_ptr<Files> disk_files(rust::Box<StorageKeys> keys) {
  auto files = std::make_shared<Files>();
  files->system = std::make_shared<EncryptingFileSystem>(std::move(keys), files->creating);
  return files;
}

std::shared_ptr<Files> memory_files() {
  // Only the file system is kept, because the clock of this environment stands still.
  const std::unique_ptr<rocksdb::Env> env(rocksdb::NewMemEnv(rocksdb::Env::Default()));
  auto files = std::make_shared<Files>();
  files->system = env->GetFileSystem();
  return files;
}

rocksdb_env_t* Files::new_env() const {
  return new rocksdb_env_t{new SchedulingEnv(rocksdb::NewCompositeEnv(system), urgent), false};
}

rocksdb_env_t* Files::new_env_without_syncs() const {
  return new rocksdb_env_t{rocksdb::NewCompositeEnv(std::make_shared<UnsyncedFileSystem>(system)).release(), false};
}

void Files::set_urgent(uint16_t threads, bool has_compactions) const {
  if (threads == 0) {
    urgent->flushes.store(nullptr);
    urgent->compactions.store(nullptr);
    return;
  }
  // Like RocksDB's own pools, it lives as long as the process. Its threads inherit the priority of the first caller.
  static rocksdb::ThreadPool* const pool = rocksdb::NewThreadPool(threads);
  urgent->flushes.store(pool);
  urgent->compactions.store(has_compactions ? pool : nullptr);
}

void Files::wait_for_new_files() const { const std::lock_guard lock(*creating); }

std::unique_ptr<Writer> Files::create(Bytes path) const {
  auto writer = std::make_unique<Writer>();
  writer->system = system;
  check(system->NewWritableFile(text(path), {}, &writer->file, nullptr));
  return writer;
}

std::unique_ptr<Reader> Files::open(Bytes path) const {
  auto reader = std::make_unique<Reader>();
  reader->system = system;
  check(system->NewRandomAccessFile(text(path), {}, &reader->file, nullptr));
  return reader;
}

void Files::remove(Bytes path) const { check(system->DeleteFile(text(path), {}, nullptr)); }

uint64_t Files::size(Bytes path) const {
  uint64_t size = 0;
  check(system->GetFileSize(text(path), {}, &size, nullptr));
  return size;
}

bool Files::exists(Bytes path) const {
  const IOStatus status = system->FileExists(text(path), {}, nullptr);
  if (!status.IsNotFound()) check(status);
  return status.ok();
}

void Files::create_directory(Bytes path) const { check(system->CreateDirIfMissing(text(path), {}, nullptr)); }

void Files::remove_directory(Bytes path) const { check(system->DeleteDir(text(path), {}, nullptr)); }

rust::Vec<rust::String> Files::list(Bytes path) const {
  std::vector<std::string> children;
  check(system->GetChildren(text(path), {}, &children, nullptr));
  rust::Vec<rust::String> names;
  for (const auto& child : children) names.push_back(rust::String::lossy(child));
  return names;
}

size_t Reader::read_at(uint64_t offset, rust::Slice<uint8_t> buffer) const {
  rocksdb::Slice read;
  check(file->Read(offset, buffer.size(), {}, &read, reinterpret_cast<char*>(buffer.data()), nullptr));
  // A file system may return its own memory instead of filling the buffer.
  if (!read.empty()) std::memmove(buffer.data(), read.data(), read.size());
  return read.size();
}

void Writer::append(Bytes data) {
  check(file->Append({reinterpret_cast<const char*>(data.data()), data.size()}, {}, nullptr));
}

// A length of 0 extends to the end of the file.
void Writer::start_writeback() { check(file->RangeSync(0, 0, {}, nullptr)); }

void Writer::close() { check(file->Close({}, nullptr)); }

}  // namespace kv
