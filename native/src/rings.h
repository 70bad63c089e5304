#ifndef GRADMESH_RINGS_H
#define GRADMESH_RINGS_H
// Lets the allreduce's thread use the rings of a shared-memory or RDMA link, which belong to another part of the addon.
#include <sys/eventfd.h>
#include <unistd.h>

#include <atomic>
#include <cstdint>

namespace gradmesh {

/**
 * The native form of `RingLink` in mesh/bulk/transports/ring-link.ts. It stays safe to use after its link has failed or closed, but no data
 * moves any more. It names no type of the standard library, because the parts may come from different compilers.
 */
class Rings {
 public:
  virtual ~Rings() = default;
  virtual void publish(uint32_t head) = 0;
  virtual void consume(uint32_t position) = 0;
  virtual uint32_t peerHead() = 0;
  virtual uint32_t peerConsumed() = 0;
  virtual void starve(bool yes) = 0;

  uint8_t* out = nullptr;
  const uint8_t* in = nullptr;
  uint32_t outBytes = 0;
  uint32_t inBytes = 0;
  /** An eventfd that takes the place of the link's event `moved`, or -1 if none could be created. */
  int events = -1;
};

/** The eventfd of a link. It exists only once the link has lent its rings. */
class RingEvents {
 public:
  RingEvents() = default;
  RingEvents(const RingEvents&) = delete;
  RingEvents& operator=(const RingEvents&) = delete;
  ~RingEvents() {
    if (descriptor_ >= 0) ::close(descriptor_);
  }

  int open() {
    if (descriptor_ < 0) descriptor_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    return descriptor_;
  }

  /** @returns false if the rings have not been lent, so that the event belongs to JavaScript */
  bool signal() const { return descriptor_ >= 0 && eventfd_write(descriptor_, 1) == 0; }

 private:
  std::atomic<int> descriptor_{-1};
};

}  // namespace gradmesh
#endif  // GRADMESH_RINGS_H
