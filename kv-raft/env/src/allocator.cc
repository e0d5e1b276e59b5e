// Asks jemalloc to return its free pages to the system. The reference is weak, because only kv-node links jemalloc.

#include <sys/types.h>

#include <cstddef>
#include <cstdio>

#ifdef __linux__
extern "C" __attribute__((weak)) int mallctl(const char* name, void* old_value, size_t* old_size, void* new_value,
                                             size_t new_size);
#endif

extern "C" void kv_release_free_memory() noexcept {
#ifdef __linux__
  // 4096 is MALLCTL_ARENAS_ALL.
  if (mallctl != nullptr) mallctl("arena.4096.purge", nullptr, nullptr, nullptr, 0);
#endif
}

extern "C" void kv_keep_free_memory([[maybe_unused]] bool keeps) noexcept {
#ifdef __linux__
  if (mallctl == nullptr) return;
  ssize_t decay_ms = 0;
  size_t decay_size = sizeof decay_ms;
  if (keeps && mallctl("opt.dirty_decay_ms", &decay_ms, &decay_size, nullptr, 0) != 0) return;
  unsigned arenas = 0;
  size_t arenas_size = sizeof arenas;
  if (mallctl("opt.narenas", &arenas, &arenas_size, nullptr, 0) != 0) return;
  // This applies to the arenas that no thread has used yet, for which the calls below fail.
  mallctl("arenas.dirty_decay_ms", nullptr, nullptr, &decay_ms, sizeof decay_ms);
  for (unsigned arena = 0; arena < arenas; ++arena) {
    char name[48];
    if (std::snprintf(name, sizeof name, "arena.%u.dirty_decay_ms", arena) < 0) return;
    mallctl(name, nullptr, nullptr, &decay_ms, sizeof decay_ms);
  }
#endif
}
