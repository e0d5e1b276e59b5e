// The handles of RocksDB's C API, which the rocksdb crate holds. RocksDB defines them privately (db/c.cc).

#pragma once

#include "rocksdb/db.h"
#include "rocksdb/options.h"

struct rocksdb_t {
  rocksdb::DB* rep;
};

struct rocksdb_column_family_handle_t {
  rocksdb::ColumnFamilyHandle* rep;
  bool immortal;
};

struct rocksdb_options_t {
  rocksdb::Options rep;
};
