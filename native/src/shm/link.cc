#include "link.h"

#include <unistd.h>

namespace gradmesh {

static_assert(sizeof(RingHeader) <= RING_START, "layout");

bool ringSized(double bytes) {
  return bytes >= LEAST_RING && bytes <= MAX_RING && (static_cast<size_t>(bytes) & (static_cast<size_t>(bytes) - 1)) == 0;
}

std::string RingLink::create(size_t ringBytes, const uint8_t* token) {
  return createSealed(RING_START + ringBytes, token, &descriptor_, &own_);
}

std::string RingLink::attach(int pid, int descriptor, size_t ringBytes, const uint8_t* token,
                             std::function<void()> notify) {
  std::string problem = attachSealed(pid, descriptor, RING_START + ringBytes, token, &peer_);
  if (!problem.empty()) return problem;
  thread_ = std::thread([this, notify = std::move(notify)] {
    wait(notify);
    done_.store(true);
  });
  return {};
}

/** Sleeps until the peer's event counter changes, and then calls `notify`. */
void RingLink::wait(const std::function<void()>& notify) {
  uint32_t seen = 0;
  RingHeader* mine = header(own_);
  RingHeader* theirs = header(peer_);
  while (!stop_.load()) {
    const uint32_t now = theirs->word.load();
    if (now != seen) {
      seen = now;
      if (!events_->signal()) notify();
      continue;
    }
    // Publish this before reading the counter again, so that a peer that changes the counter later knows that it must wake this thread.
    mine->asleep.store(1);
    if (theirs->word.load() == seen && !stop_.load()) sleepOn(&theirs->word, seen, -1);
    mine->asleep.store(0);
  }
}

void MappedRings::ring() {
  header(own_)->word.fetch_add(1);
  if (header(peer_)->asleep.load() != 0) wakeAll(&header(own_)->word);
}

void MappedRings::publish(uint32_t head) {
  header(own_)->head.store(head);
  ring();
}

void MappedRings::consume(uint32_t position) {
  header(own_)->consumed.store(position);
  if (header(peer_)->starved.load() != 0) ring();
}

std::unique_ptr<Rings> RingLink::lend() {
  out = own_->base + RING_START;
  in = peer_->base + RING_START;
  outBytes = static_cast<uint32_t>(own_->length - RING_START);
  inBytes = static_cast<uint32_t>(peer_->length - RING_START);
  events = events_->open();
  return std::make_unique<MappedRings>(*this);
}

void RingLink::stop() {
  if (thread_.joinable()) {
    stop_.store(true);
    // Repeat the wake-up, because one that arrives just before the thread sleeps is lost.
    while (!done_.load()) {
      wakeAll(&header(peer_)->word);
      std::this_thread::yield();
    }
    thread_.join();
  }
  peer_.reset();
  own_.reset();
  events_.reset();
  if (descriptor_ >= 0) ::close(descriptor_);
  descriptor_ = -1;
}

}  // namespace gradmesh
