// One link of two rings over UCX, and what travels beside the rings.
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

#include "library.h"

namespace gradmesh {

using Clock = std::chrono::steady_clock;
using Token = std::array<uint8_t, 16>;

/** Anonymous pages: a ring. They live as long as anybody looks at them, registered or not. */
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

/** What an active message holds, whole; every one proves by the receiver's token that its sender was told of the link. */
struct Packet {
  uint32_t kind;
  uint32_t link;
  Token token;
  /** data, got, consumed: a position, modulo 2^32 */
  uint32_t position;
  /** data: bytes before that position, of which this rail's stripe was put; probe: bytes that were put */
  uint32_t length;
  uint64_t checksum;
};
static_assert(sizeof(Packet) == 40, "the layout is the wire's");

/** What who connects shows with its request, before there is an endpoint: the beginning of the token that it was told for the link. */
inline uint64_t passOf(const Token& token) {
  uint64_t pass;
  std::memcpy(&pass, token.data(), sizeof pass);
  return pass;
}

/** Of every word, in four chains; a byte changed, moved or left out changes it. `bytes` is a multiple of 8. */
inline uint64_t checksum(const uint8_t* at, size_t bytes) {
  uint64_t h[4] = {0x9e3779b97f4a7c15u, 0xbf58476d1ce4e5b9u, 0x94d049bb133111ebu, 0x2545f4914f6cdd1du};
  const size_t words = bytes / 8;
  for (size_t i = 0; i < words; i++) {
    uint64_t w;
    std::memcpy(&w, at + 8 * i, 8);
    uint64_t& chain = h[i & 3];
    chain = (chain ^ w) * 0xff51afd7ed558ccdu;
    chain ^= chain >> 29;
  }
  uint64_t all = bytes;
  for (uint64_t chain : h) all = (all ^ chain) * 0xc4ceb9fe1a85ec53u + (all >> 31);
  return all;
}

/** Links that may have the same rings; the probes of all fit side by side into the smallest. */
constexpr uint32_t MAX_RAILS = 8;

/** What the other side said of its end, and how the two come together; native/ucx.ts has the meaning of each. */
struct Meeting {
  uint32_t link = 0;
  Token token{};
  uint64_t address = 0;
  std::vector<uint8_t> key;
  std::string to, from;
  uint16_t port = 0;
  uint32_t rail = 0, rails = 1;
};

/** Bytes of a ring. */
struct Span {
  uint32_t at, length;
};

/** What of `run` is this rail's to put. A short one goes by the first alone: it takes a fabric less time than a further put does. */
inline Span stripeOf(Span run, uint32_t rail, uint32_t rails) {
  constexpr uint32_t SHORT = 16 * 1024;
  if (run.length < SHORT) return {run.at, rail == 0 ? run.length : 0};
  const uint32_t each = run.length / rails & ~63u;
  return {run.at + rail * each, rail + 1 == rails ? run.length - rail * each : each};
}

/** The registrations of two rings, and how many links are not done with them. */
struct Registration {
  ucp_mem_h out = nullptr, in = nullptr;
  int users = 1;
};

/**
 * One side of a link. Between the two threads only the atomics, the rings and `id` are shared; all else is the progress thread's.
 *
 * `in` is the landing region: registered for the rails to one peer, and its key told to that one. It is given back only after their endpoints were
 * closed and the registration undone.
 */
struct Link {
  enum class State { made, connecting, opening, open, failed, closed };

  Link(uint32_t number, const Token& secret) : id(number), token(secret) {}

  const uint32_t id;
  const Token token;
  /** Made, like `packedKey`, before the event `made`. */
  std::shared_ptr<Pages> out, in;
  std::atomic<uint32_t> peerHead{0}, peerConsumed{0};
  std::atomic<bool> starved{false}, moved{false};

  State state = State::made;
  /** The endpoint, and whose it is: of a worker of its own where this side connects, since UCX ties what is shown then to a worker. */
  ucp_ep_h ep = nullptr;
  ucp_worker_h worker = nullptr;
  /** The other side connected, and it has shown the whole token. */
  bool called = false, greeted = false;
  std::shared_ptr<Registration> registration;
  /** Puts that UCX is not done with: it may read `out`, and its registration. */
  const std::shared_ptr<int> puts = std::make_shared<int>(0);
  ucp_rkey_h key = nullptr;
  std::vector<uint8_t> packedKey;
  Meeting theirs;
  /** out: put so far, and what the other side has confirmed to have whole */
  uint32_t sent = 0, confirmed = 0;
  /** in: what has come whole */
  uint32_t landed = 0;
  bool probeConfirmed = false, probeSeen = false;
  /** The other side was asked for what it has, and has not answered. */
  bool asked = false;
  /** When something that is owed was last seen to move. */
  Clock::time_point progress{};
  /** Messages whose bytes have not been seen yet: an active message may overtake what was put before it. */
  std::vector<std::pair<Packet, Clock::time_point>> waiting;

  Span stripe(Span run) const { return stripeOf(run, theirs.rail, theirs.rails); }
  bool owed() const { return sent != confirmed || asked; }
};

}  // namespace gradmesh
