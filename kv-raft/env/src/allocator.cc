// Asks jemalloc to return its free pages to the system. The reference is weak, because only kv-node links jemalloc.

#include <cstddef>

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
