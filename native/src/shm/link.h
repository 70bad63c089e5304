#pragma once
// Shared-memory rings between two processes on one host, and the thread that waits for the peer. Each side writes to its own memory and
// maps the peer's read-only, so no message can make it write to memory that it does not own.
#include <atomic>
#include <functional>
#include <string>
#include <thread>

#include "../rings.h"
#include "../sealed.h"

namespace gradmesh {

/** The header that precedes a ring. Only the ring's owner writes to it. */
struct RingHeader {
  SealedHeader sealed;
  /** The event counter, on which the reader's thread sleeps. */
  alignas(64) std::atomic<uint32_t> word;
  /** The number of bytes published in this ring, modulo 2^32. */
  alignas(64) std::atomic<uint32_t> head;
  /** The number of bytes consumed from the peer's ring, modulo 2^32. */
  alignas(64) std::atomic<uint32_t> consumed;
  /** Set while the owner's thread sleeps and must be woken. */
  alignas(64) std::atomic<uint32_t> asleep;
  /** Set while the owner waits for the peer to consume data. */
  alignas(64) std::atomic<uint32_t> starved;
};

/** The offset of a ring's data. */
constexpr size_t RING_START = 4096;
constexpr size_t LEAST_RING = 64 * 1024;
constexpr size_t MAX_RING = 1u << 30;

/** Returns whether a ring size is valid: a power of two within the limits. */
bool ringSized(double bytes);

/** The memory of a pair of rings. A copy keeps it mapped. */
class MappedRings : public Rings {
 public:
  /** Makes all bytes before `head` available to the peer. */
  void publish(uint32_t head) override;
  /** Marks all bytes before `position` in the peer's ring as consumed. */
  void consume(uint32_t position) override;
  uint32_t peerHead() override { return header(peer_)->head.load(); }
  uint32_t peerConsumed() override { return header(peer_)->consumed.load(); }
  /** Sets whether this side is notified when the peer consumes data. */
  void starve(bool yes) override { header(own_)->starved.store(yes ? 1 : 0); }

 protected:
  static RingHeader* header(const SharedSealed& mapping) { return reinterpret_cast<RingHeader*>(mapping->base); }
  void ring();

  SharedSealed own_;
  SharedSealed peer_;
  std::shared_ptr<RingEvents> events_ = std::make_shared<RingEvents>();
};

/** One side of a pair of rings. Call it from one thread. Its methods return an error message for the user, or an empty string. */
class RingLink : public MappedRings {
 public:
  ~RingLink() override { stop(); }

  std::string create(size_t ringBytes, const uint8_t* token);

  /**
   * Maps the peer's ring and starts the thread.
   *
   * @param notify - called on the thread when the peer has published or consumed data since the last call
   */
  std::string attach(int pid, int descriptor, size_t ringBytes, const uint8_t* token, std::function<void()> notify);

  int descriptor() const { return descriptor_; }
  const SharedSealed& own() const { return own_; }
  const SharedSealed& peer() const { return peer_; }
  /** Returns the attached rings for use by another thread. `notify` is no longer called. */
  std::unique_ptr<Rings> lend();
  /** Stops the thread and releases the memory. */
  void stop();

 private:
  void wait(const std::function<void()>& notify);

  int descriptor_ = -1;
  std::atomic<bool> stop_{false};
  std::atomic<bool> done_{false};
  std::thread thread_;
};

}  // namespace gradmesh
