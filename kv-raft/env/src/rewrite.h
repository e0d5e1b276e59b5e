// Compactions of chosen files, which can move blobs, purge deleted rows, and be aborted (rewrite.rs).

#pragma once

#include <memory>
#include <string>

#include "kv-env/src/file_system.h"
#include "kv-env/src/handles.h"

namespace kv {

struct Compaction;
struct DiskGuard;

void add_rewrite_filter(rocksdb_options_t& options);
// Puts a new file under the disk guard, if it is the output of a call of `compact` on this thread.
void guard_output(const std::string& path, std::unique_ptr<rocksdb::FSWritableFile>* file);
// Returns false if the guard or the closing database has ended the compaction, or if another one has taken its files.
bool compact(const rocksdb_t& db, const rocksdb_column_family_handle_t& table, const Compaction& compaction,
             uint64_t file_bytes, DiskGuard& guard);

}  // namespace kv
