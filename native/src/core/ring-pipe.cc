// A pipe over one ring of a shared-memory or RDMA link. A message is built in the ring, and added from there. No position or length
// that the peer reports can lead outside the ring.
#if defined(__linux__)
#include <algorithm>
#include <cstring>
#include <vector>

#include "pipe.h"

namespace gradmesh {

namespace {

constexpr uint32_t CACHE_LINE = 64;

class RingPipe final : public Pipe {
 public:
  RingPipe(std::shared_ptr<Rings> rings, bool sends, Framing framing)
      : rings_(std::move(rings)), sends_(sends), size_(sends ? rings_->outBytes : rings_->inBytes),
        lengthBytes_(framing == Framing::fixed ? 0 : CACHE_LINE) {}

  uint8_t* reserve(Message message) override {
    if (position_ - flushed_ >= BATCH_BYTES) return nullptr;
    const auto fits = [&] { return endOf(message, message.bytes) - rings_->peerConsumed() <= size_; };
    // The peer reports new room only to a starved sender, so this side looks again after it has said so.
    if (!fits()) {
      setStarved(true);
      if (!fits()) return nullptr;
    }
    setStarved(false);
    const uint32_t offset = startOf(message) % size_;
    return message.bytes <= size_ - offset ? rings_->out + offset : joined(message.bytes);
  }

  size_t write(Message message, ByteView text) override {
    const auto length = static_cast<uint32_t>(text.size);
    if (lengthBytes_ > 0) std::memcpy(rings_->out + position_ % size_, &length, sizeof length);
    const uint32_t offset = pass(message, length), first = std::min(length, size_ - offset);
    if (text.data != rings_->out + offset) std::memcpy(rings_->out + offset, text.data, first);
    std::memcpy(rings_->out, text.data + first, length - first);
    return lengthBytes_ + length;
  }

  bool fetch(Message message) override {
    if (has(message)) return false;
    peerHead_ = rings_->peerHead();
    isBlocked_ = !has(message);
    return !isBlocked_;
  }

  bool has(Message message) const override { return hasArrived(position_ + lengthBytes_) && hasArrived(endOf(message, lengthOf(message))); }

  ByteView read(Message message, uint8_t* into) override {
    if (position_ - flushed_ >= BATCH_BYTES) flush();
    const size_t length = lengthOf(message);
    const size_t offset = pass(message, length), first = std::min(length, size_ - offset);
    if (into == nullptr || length < message.bytes) {
      if (first == length) return {rings_->in + offset, length};
      into = joined(length);
    }
    std::memcpy(into, rings_->in + offset, first);
    std::memcpy(into + first, rings_->in, length - first);
    return {into, length};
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
  bool hasArrived(uint32_t position) const { return static_cast<int32_t>(peerHead_ - position) >= 0; }

  size_t lengthOf(Message message) const {
    if (lengthBytes_ == 0) return message.bytes;
    const uint32_t length = *reinterpret_cast<const volatile uint32_t*>(rings_->in + position_ % size_);
    return std::min<size_t>(length, message.bytes);
  }

  /** A message with a length wraps around the end of the ring. One without begins at the ring's start instead, and the gap travels too. */
  uint32_t startOf(Message message) const {
    if (lengthBytes_ > 0) return position_ + lengthBytes_;
    const uint32_t room = size_ - position_ % size_;
    return message.bytes <= room ? position_ : position_ + room;
  }

  /** Returns memory for a message that wraps around. */
  uint8_t* joined(size_t length) {
    joined_.resize(std::max(joined_.size(), length));
    return joined_.data();
  }

  uint32_t endOf(Message message, size_t length) const {
    return startOf(message) + (static_cast<uint32_t>(length) + CACHE_LINE - 1) / CACHE_LINE * CACHE_LINE;
  }

  /** Moves beyond the next message, and returns its offset in the ring. */
  uint32_t pass(Message message, size_t length) {
    const uint32_t offset = startOf(message) % size_;
    position_ = endOf(message, length);
    return offset;
  }

  void setStarved(bool yes) {
    if (yes != isBlocked_) rings_->starve(yes);
    isBlocked_ = yes;
  }

  const std::shared_ptr<Rings> rings_;
  const bool sends_;
  const uint32_t size_, lengthBytes_;
  /** Positions count bytes modulo 2^32. */
  uint32_t position_ = 0, flushed_ = 0, peerHead_ = 0;
  std::vector<uint8_t> joined_;
  bool isBlocked_ = false;
  std::atomic<uint64_t> bytes_{0};
};

}  // namespace

std::unique_ptr<Pipe> createRingPipe(std::shared_ptr<Rings> rings, bool sends, Framing framing) {
  return std::make_unique<RingPipe>(std::move(rings), sends, framing);
}

}  // namespace gradmesh
#endif
