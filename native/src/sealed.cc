#if defined(__linux__)
#include "sealed.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <climits>
#include <cstdio>
#include <cstring>
#include <ctime>

#ifndef F_SEAL_FUTURE_WRITE
#define F_SEAL_FUTURE_WRITE 0x0010
#endif

namespace gradmesh {

namespace {

constexpr uint32_t MAGIC = 0x676d7368;  // "gmsh"
// These constants are copied from linux/futex.h, which is a separate package on Alpine.
constexpr int FUTEX_WAIT = 0, FUTEX_WAKE = 1;

std::string because(const char* what) { return std::string(what) + ": " + std::strerror(errno); }

void futex(const std::atomic<uint32_t>* word, int operation, uint32_t value, const timespec* timeout) {
  syscall(SYS_futex, reinterpret_cast<const uint32_t*>(word), operation, value, timeout, nullptr, 0);
}

}  // namespace

static_assert(std::atomic<uint32_t>::is_always_lock_free && std::atomic<uint64_t>::is_always_lock_free, "atomics of shared memory");

Sealed::~Sealed() { munmap(base, length); }

std::string createSealed(size_t length, const uint8_t* token, int* descriptor, SharedSealed* result) {
  const int fd = memfd_create("gradmesh", MFD_CLOEXEC | MFD_ALLOW_SEALING);
  if (fd < 0) return because("memfd_create");
  void* at = ftruncate(fd, static_cast<off_t>(length)) == 0 ? mmap(nullptr, length, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0) : MAP_FAILED;
  if (at == MAP_FAILED) {
    std::string problem = because("mapping shared memory");
    close(fd);
    return problem;
  }
  auto mapping = std::make_shared<Sealed>(static_cast<uint8_t*>(at), length);
  auto* header = reinterpret_cast<SealedHeader*>(mapping->base);
  std::memcpy(header->token, token, SEALED_TOKEN);
  header->magic = MAGIC;
  // After sealing, only the mapping above can write to the memory.
  if (fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_FUTURE_WRITE | F_SEAL_SEAL) != 0) {
    std::string problem = because("sealing shared memory (Linux 5.1 or newer is needed)");
    close(fd);
    return problem;
  }
  *descriptor = fd;
  *result = mapping;
  return {};
}

std::string attachSealed(int pid, int descriptor, size_t length, const uint8_t* token, SharedSealed* result) {
  char path[64];
  std::snprintf(path, sizeof path, "/proc/%d/fd/%d", pid, descriptor);
  // With these flags, the call cannot block or have side effects if the descriptor is not memory.
  const int opened = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK | O_NOCTTY);
  if (opened < 0) return because("opening the peer's memory");
  struct stat status;
  const int seals = fcntl(opened, F_GET_SEALS);
  const bool sound = seals >= 0 && (seals & F_SEAL_SHRINK) != 0 && fstat(opened, &status) == 0 && static_cast<size_t>(status.st_size) == length;
  void* at = sound ? mmap(nullptr, length, PROT_READ, MAP_SHARED, opened, 0) : MAP_FAILED;
  std::string problem = !sound             ? "the peer's descriptor is not sealed memory of the expected size"
                        : at == MAP_FAILED ? because("mapping the peer's memory")
                                           : std::string();
  close(opened);
  if (!problem.empty()) return problem;
  auto mapping = std::make_shared<Sealed>(static_cast<uint8_t*>(at), length);
  auto* header = reinterpret_cast<const SealedHeader*>(mapping->base);
  if (header->magic != MAGIC || std::memcmp(header->token, token, SEALED_TOKEN) != 0)
    return "the peer's memory does not hold its token";
  *result = mapping;
  return {};
}

void sleepOn(const std::atomic<uint32_t>* word, uint32_t value, int milliseconds) {
  const timespec timeout = {milliseconds / 1000, milliseconds % 1000 * 1'000'000L};
  futex(word, FUTEX_WAIT, value, milliseconds < 0 ? nullptr : &timeout);
}

void wakeAll(const std::atomic<uint32_t>* word) { futex(word, FUTEX_WAKE, INT_MAX, nullptr); }

}  // namespace gradmesh
#endif
