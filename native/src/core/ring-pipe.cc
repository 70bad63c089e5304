// A pipe over one ring of a shared-memory or RDMA link. A message is built in the ring, and added from there. Its place follows from the
// schedule alone, so the positions that the peer reports never become addresses.
#if defined(__linux__)
#include <cstring>

#include "pipe.h"

namespace gradmesh {

namespace {

constexpr uint32_t CACHE_LINE = 64;

class RingPipe final : public Pipe {
 public:
  RingPipe(std::shared_ptr<Rings> rings, bool sends)
      : rings_(std::move(rings)), sends_(sends), size_(sends ? rings_->outBytes : rings_->inBytes) {}

  uint8_t* reserve(Message message) override {
    if (position_ - flushed_ >= BATCH_BYTES) return nullptr;
    const auto fits = [&] { return endOf(message) - rings_->peerConsumed() <= size_; };
    // The peer reports new room only to a starved sender, so this side looks again after it has said so.
    if (!fits()) {
      setStarved(true);
      if (!fits()) return nullptr;
    }
    setStarved(false);
    return rings_->out + startOf(message) % size_;
  }

  size_t write(Message message, const uint8_t* text) override {
    uint8_t* place = rings_->out + pass(message);
    if (text != place) std::memcpy(place, text, message.bytes);
    return message.bytes;
  }

  bool fetch(Message message) override {
    if (has(message)) return false;
    peerHead_ = rings_->peerHead();
    isBlocked_ = !has(message);
    return !isBlocked_;
  }

  bool has(Message message) const override { return static_cast<int32_t>(peerHead_ - endOf(message)) >= 0; }

  const uint8_t* read(Message message, uint8_t* into) override {
    if (position_ - flushed_ >= BATCH_BYTES) flush();
    const uint8_t* place = rings_->in + pass(message);
    if (into == nullptr) return place;
    std::memcpy(into, place, message.bytes);
    return into;
  }

  bool flush() override {
    if (isFlushed()) return false;
    if (sends_) rings_->publish(position_);
    else rings_->consume(position_);
    bytes_ += position_ - flushed_;
    flushed_ = position_;
    return true;
  }

  bool isFlushed() const override { return flushed_ == position_; }
  pollfd awaited() const override { return {isBlocked_ ? rings_->events : -1, POLLIN, 0}; }

  void onReady() override {
    eventfd_t count;
    eventfd_read(rings_->events, &count);
  }

  Traffic traffic() const override { return {bytes_.load(), false}; }

 private:
  /** A message that would cross the end of the ring begins at its start instead. */
  uint32_t startOf(Message message) const {
    const uint32_t room = size_ - position_ % size_;
    return message.bytes <= room ? position_ : position_ + room;
  }

  uint32_t endOf(Message message) const {
    return startOf(message) + (static_cast<uint32_t>(message.bytes) + CACHE_LINE - 1) / CACHE_LINE * CACHE_LINE;
  }

  /** Moves beyond the next message, and returns its offset in the ring. */
  uint32_t pass(Message message) {
    const uint32_t offset = startOf(message) % size_;
    position_ = endOf(message);
    return offset;
  }

  void setStarved(bool yes) {
    if (yes != isBlocked_) rings_->starve(yes);
    isBlocked_ = yes;
  }

  const std::shared_ptr<Rings> rings_;
  const bool sends_;
  const uint32_t size_;
  /** Positions count bytes modulo 2^32. */
  uint32_t position_ = 0, flushed_ = 0, peerHead_ = 0;
  bool isBlocked_ = false;
  std::atomic<uint64_t> bytes_{0};
};

}  // namespace

std::unique_ptr<Pipe> createRingPipe(std::shared_ptr<Rings> rings, bool sends) { return std::make_unique<RingPipe>(std::move(rings), sends); }

}  // namespace gradmesh
#endif
