#pragma once
// Shared memory that one process writes and that other processes of the same user map read-only, and futex waits on words in it.
#if defined(__linux__)
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>

namespace gradmesh {

/** The size of the token with which a reader verifies that it has opened the right memory. */
constexpr size_t SEALED_TOKEN = 16;

/** The header at the start of sealed memory. */
struct SealedHeader {
  uint32_t magic;
  alignas(16) uint8_t token[SEALED_TOKEN];
};

/** A mapping that is unmapped when its last user releases it. */
class Sealed {
 public:
  uint8_t* const base;
  const size_t length;
  Sealed(uint8_t* at, size_t bytes) : base(at), length(bytes) {}
  ~Sealed();
  Sealed(const Sealed&) = delete;
  Sealed& operator=(const Sealed&) = delete;
};
using SharedSealed = std::shared_ptr<Sealed>;

/**
 * Creates `length` bytes of zeroed memory that starts with a header containing `token`. The memory has no name in any file system, cannot
 * shrink while it is being read, and can only be written through this mapping.
 *
 * @param descriptor - receives the descriptor through which other processes open the memory; the caller must close it
 * @returns an error message for the user, or an empty string
 */
std::string createSealed(size_t length, const uint8_t* token, int* descriptor, SharedSealed* result);

/** Maps descriptor `descriptor` of process `pid` for reading, if it is sealed memory of exactly `length` bytes that holds `token`. */
std::string attachSealed(int pid, int descriptor, size_t length, const uint8_t* token, SharedSealed* result);

/**
 * Sleeps while `word` equals `value`, for at most `milliseconds`, or indefinitely if that is negative. `word` may be in read-only memory.
 * The function may return early.
 */
void sleepOn(const std::atomic<uint32_t>* word, uint32_t value, int milliseconds);

/** Wakes all threads that sleep on `word`, in any process. */
void wakeAll(const std::atomic<uint32_t>* word);

}  // namespace gradmesh
#endif
