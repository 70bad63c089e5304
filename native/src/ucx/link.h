// A link of two rings over UCX, and the packets that accompany the rings' data.
#pragma once
#include <sys/mman.h>

#include <array>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <cstring>
#include <memory>
#include <string>
#include <vector>

#include "../rings.h"
#include "library.h"

namespace gradmesh {

using Clock = std::chrono::steady_clock;
using Token = std::array<uint8_t, 16>;

/** The anonymous pages of a ring. They remain mapped while they are referenced, whether or not they are registered. */
struct Pages {
  uint8_t* base = nullptr;
  size_t length = 0;
  explicit Pages(size_t bytes) : length(bytes) {
    void* at = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    if (at != MAP_FAILED) base = static_cast<uint8_t*>(at);
  }
  ~Pages() {
    if (base != nullptr) munmap(base, length);
  }
  Pages(const Pages&) = delete;
  Pages& operator=(const Pages&) = delete;
};

enum class Kind : uint32_t { hello = 1, probe = 2, probed = 3, data = 4, got = 5, consumed = 6, ask = 7 };

/** The complete contents of an active message. Each one carries the receiver's token, which proves that the sender knows the link. */
struct Packet {
  uint32_t kind;
  uint32_t link;
  Token token;
  /** For `data`, `got` and `consumed`: a position in the ring, modulo 2^32. */
  uint32_t position;
  /**
   * For `data`: the number of bytes before `position` of which this rail's stripe was written. For `probe`: the number of bytes written.
   */
  uint32_t length;
  uint64_t checksum;
};
static_assert(sizeof(Packet) == 40, "the struct must match the wire format");

/** Returns the client id that a connection request carries before an endpoint exists. It is the start of the link's token. */
inline uint64_t passOf(const Token& token) {
  uint64_t pass;
  std::memcpy(&pass, token.data(), sizeof pass);
  return pass;
}

/** Hashes all words in four chains, which detects changed, moved and missing bytes. `bytes` must be a multiple of 8. */
inline uint64_t checksum(const uint8_t* at, size_t bytes) {
  uint64_t h[4] = {0x9e3779b97f4a7c15u, 0xbf58476d1ce4e5b9u, 0x94d049bb133111ebu, 0x2545f4914f6cdd1du};
  const size_t words = bytes / 8;
  const auto mix = [at](uint64_t chain, size_t i) {
    uint64_t w;
    std::memcpy(&w, at + 8 * i, 8);
    chain = (chain ^ w) * 0xff51afd7ed558ccdu;
    return chain ^ (chain >> 29);
  };
  size_t i = 0;
  for (; i + 4 <= words; i += 4) {
    h[0] = mix(h[0], i);
    h[1] = mix(h[1], i + 1);
    h[2] = mix(h[2], i + 2);
    h[3] = mix(h[3], i + 3);
  }
  if (i < words) h[0] = mix(h[0], i);
  if (i + 1 < words) h[1] = mix(h[1], i + 1);
  if (i + 2 < words) h[2] = mix(h[2], i + 2);
  uint64_t all = bytes;
  for (uint64_t chain : {h[0], h[1], h[2], h[3]}) all = (all ^ chain) * 0xc4ceb9fe1a85ec53u + (all >> 31);
  return all;
}

/** The maximum number of links that share a pair of rings. Their probes fit side by side into the smallest ring. */
constexpr uint32_t MAX_RAILS = 8;

/** The peer's description of its end of the link, and how to connect. native/ucx.ts documents each field. */
struct Meeting {
  uint32_t link = 0;
  Token token{};
  uint64_t address = 0;
  std::vector<uint8_t> key;
  std::string to, from;
  uint16_t port = 0;
  uint32_t rail = 0, rails = 1;
};

/** A range of bytes in a ring. */
struct Span {
  uint32_t at, length;
};

/**
 * Returns the part of `run` that this rail writes. A short run uses only the first rail, because another put would take longer than the
 * transfer.
 */
inline Span stripeOf(Span run, uint32_t rail, uint32_t rails) {
  constexpr uint32_t SHORT = 16 * 1024;
  if (run.length < SHORT) return {run.at, rail == 0 ? run.length : 0};
  const uint32_t each = run.length / rails & ~63u;
  return {run.at + rail * each, rail + 1 == rails ? run.length - rail * each : each};
}

/** The registrations of two rings, and the number of links that still use them. */
struct Registration {
  ucp_mem_h out = nullptr, in = nullptr;
  int users = 1;
};

/**
 * One side of a link. Only the atomics, the rings, `events` and `id` are shared between the two threads. The rest belongs to the progress thread.
 *
 * `in` is the receive buffer. It is registered for the rails to one peer, and only that peer gets its key. It is freed only after the
 * rails' endpoints are closed and the registration is removed.
 */
struct Link {
  enum class State { made, connecting, opening, open, failed, closed };

  Link(uint32_t number, const Token& secret) : id(number), token(secret) {}

  const uint32_t id;
  const Token token;
  /** The rings and `packedKey` are created before the `made` event. */
  std::shared_ptr<Pages> out, in;
  std::atomic<uint32_t> peerHead{0}, peerConsumed{0};
  std::atomic<bool> starved{false}, moved{false};
  /** All rails of a pair of rings share it. */
  std::shared_ptr<RingEvents> events = std::make_shared<RingEvents>();

  State state = State::made;
  /** The endpoint and its worker. A link that connects has its own worker, because UCX ties the client id to a worker. */
  ucp_ep_h ep = nullptr;
  ucp_worker_h worker = nullptr;
  /** Whether the peer has connected to this side, and whether it has presented the whole token. */
  bool called = false, greeted = false;
  std::shared_ptr<Registration> registration;
  /** The number of puts in progress. While there are any, UCX may read `out` and its registration. */
  const std::shared_ptr<int> puts = std::make_shared<int>(0);
  ucp_rkey_h key = nullptr;
  std::vector<uint8_t> packedKey;
  Meeting theirs;
  /** The position up to which `out` has been written to the peer, and the position that the peer has confirmed. */
  uint32_t sent = 0, confirmed = 0;
  /** The position up to which `in` has been received completely. */
  uint32_t receivedUpTo = 0;
  bool probeConfirmed = false, probeSeen = false;
  /** Whether a request for the peer's position is unanswered. */
  bool asked = false;
  /** The time at which outstanding work last made progress. */
  Clock::time_point progress{};
  /** Announcements whose data has not arrived yet. An active message can overtake the put that preceded it. */
  std::vector<std::pair<Packet, Clock::time_point>> waiting;

  Span stripe(Span run) const { return stripeOf(run, theirs.rail, theirs.rails); }
  bool owed() const { return sent != confirmed || asked; }
};

}  // namespace gradmesh
