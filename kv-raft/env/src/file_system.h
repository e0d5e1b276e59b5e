// A RocksDB file system as Rust calls it (bridge.rs). Failures are thrown, and cxx returns them as errors.

#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <stdexcept>
#include <string>

#include "kv-env/src/scheduler.h"
#include "rocksdb/file_system.h"
#include "rust/cxx.h"

// The C API's handle of an environment. RocksDB defines it privately (db/c.cc), and `Env::from_raw` expects a copy.
struct rocksdb_env_t {
  rocksdb::Env* rep;
  bool is_default;
};

namespace kv {

struct StorageKeys;
using Bytes = rust::Slice<const uint8_t>;

inline Bytes bytes(const rocksdb::Slice& data) { return {reinterpret_cast<const uint8_t*>(data.data()), data.size()}; }
inline rocksdb::Slice slice(Bytes data) { return {reinterpret_cast<const char*>(data.data()), data.size()}; }
inline std::string text(Bytes data) { return slice(data).ToString(); }

inline void check(const rocksdb::Status& status) {
  if (!status.ok()) throw std::runtime_error(status.ToString());
}

// An open file keeps its file system alive, because a file in memory refers to it.
struct Reader {
  size_t read_at(uint64_t offset, rust::Slice<uint8_t> buffer) const;

  std::shared_ptr<rocksdb::FileSystem> system;
  std::unique_ptr<rocksdb::FSRandomAccessFile> file;
};

struct Writer {
  void append(Bytes data);
  void start_writeback();
  void close();

  std::shared_ptr<rocksdb::FileSystem> system;
  std::unique_ptr<rocksdb::FSWritableFile> file;
};

struct Files {
  rocksdb_env_t* new_env() const;
  rocksdb_env_t* new_env_without_syncs() const;
  // With 0 threads, new background jobs return to RocksDB's own pools.
  void set_urgent(uint16_t threads, bool has_compactions) const;
  // Returns once every file whose creation has begun exists and has its header.
  void wait_for_new_files() const;
  std::unique_ptr<Writer> create(Bytes path) const;
  std::unique_ptr<Reader> open(Bytes path) const;
  void remove(Bytes path) const;
  uint64_t size(Bytes path) const;
  bool exists(Bytes path) const;
  void create_directory(Bytes path) const;
  void remove_directory(Bytes path) const;
  rust::Vec<rust::String> list(Bytes path) const;

  std::shared_ptr<rocksdb::FileSystem> system;
  // Held from choosing the key of a new file until its header is written.
  std::shared_ptr<std::mutex> creating = std::make_shared<std::mutex>();
  std::shared_ptr<UrgentPool> urgent = std::make_shared<UrgentPool>();
};

std::shared_ptr<Files> disk_files(rust::Box<StorageKeys> keys);
std::shared_ptr<Files> memory_files();

}  // namespace kv
