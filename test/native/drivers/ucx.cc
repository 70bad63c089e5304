// Runs two RDMA workers, over UCX's TCP unless the environment selects another transport (npm run test:rdma). It fills and checks rings in
// both directions, closes links at every stage, and stops a worker in mid-transfer.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <random>

#include "ucx/worker.h"

using namespace gradmesh;

namespace {

const char* setting(const char* name, const char* otherwise) {
  const char* value = std::getenv(name);
  return value == nullptr ? otherwise : value;
}

/** Over TCP, UCX performs the writes itself, on the other side's thread. */
bool overTcp() { return std::string(setting("GRADMESH_TEST_UCX_TLS", "tcp")) == "tcp"; }

const char* address() { return setting("GRADMESH_TEST_UCX_ADDRESS", "127.0.0.1"); }

/** Memory that no peer has been granted. */
alignas(4096) uint8_t foreign[4096];

/** A worker that can send false messages. */
struct Speaker : Worker {
  using Worker::Worker;

  /** Sends an arbitrary message to the other side of `link`. */
  void say(const std::shared_ptr<Link>& link, Kind kind, uint32_t position, uint32_t length) {
    post([this, link, kind, position, length] { send(*link, kind, position, length, checksum(link->out->base, length % 65536 & ~7u)); });
  }

  /** Redirects all further data on `link` to an address that the peer did not grant. */
  void aim(const std::shared_ptr<Link>& link, const uint8_t* at) {
    post([link, at] { link->theirs.address = reinterpret_cast<uintptr_t>(at); });
  }

  /** Does nothing at all until `over`. */
  void freeze(const std::atomic<bool>& over) {
    post([&over] {
      while (!over.load()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
    });
  }
};

decltype(ucx.ucp_worker_progress) progress;
/** Keeps every worker busy. */
std::atomic<bool> endless{false};

struct Side {
  std::mutex mutex;
  std::map<uint32_t, std::vector<Event>> events;
  std::unique_ptr<Speaker> worker;

  explicit Side(int watchdog = 10'000) {
    const Settings settings{setting("GRADMESH_TEST_UCX_TLS", "tcp"), setting("GRADMESH_TEST_UCX_CM", "tcp"), address(),
                            std::chrono::milliseconds(watchdog)};
    worker = std::make_unique<Speaker>(settings, [this](uint32_t link, Event event, const std::string& message) {
      if (event == Event::failed) std::printf("  link %u: %s\n", link, message.c_str());
      std::lock_guard<std::mutex> lock(mutex);
      events[link].push_back(event);
    });
    const std::string problem = worker->start();
    if (problem.empty()) return;
    std::fprintf(stderr, "%s\n", problem.c_str());
    std::exit(1);
  }

  bool saw(uint32_t link, Event event) {
    std::lock_guard<std::mutex> lock(mutex);
    for (Event seen : events[link])
      if (seen == event) return true;
    return false;
  }
};

void require(bool holds, const char* what) {
  if (holds) return;
  std::fprintf(stderr, "failed: %s\n", what);
  std::exit(1);
}

template <typename Condition>
void until(Condition condition, const char* what) {
  const auto limit = Clock::now() + std::chrono::seconds(60);
  while (!condition()) {
    require(Clock::now() < limit, what);
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
}

Token token(uint32_t n) {
  Token t{};
  std::memcpy(t.data(), &n, sizeof n);
  t[15] = 7;
  return t;
}

std::shared_ptr<Link> make(Side& side, uint32_t id, size_t bytes = 65536) {
  auto link = std::make_shared<Link>(id, token(id));
  side.worker->make(link, bytes);
  until([&] { return side.saw(id, Event::made) || side.saw(id, Event::failed); }, "making a link");
  require(side.saw(id, Event::made), "a link is made");
  return link;
}

void meet(Side& from, Link& own, Link& other, uint16_t port, const Token& shown, uint32_t rail = 0, uint32_t rails = 1) {
  const auto landing = reinterpret_cast<uintptr_t>(other.in->base);
  from.worker->meet(own.id, {other.id, shown, landing, other.packedKey, port == 0 ? "" : address(), "", port, rail, rails});
}

/** Three rails share the rings. A run completes only when all have written their stripes, and registrations outlive their link. */
void striped(Side& a, Side& b, uint32_t& id, std::mt19937& random) {
  constexpr uint32_t RAILS = 3;
  const auto railsOf = [&id](Side& side) {
    std::vector<std::shared_ptr<Link>> links{make(side, ++id)};
    while (links.size() < RAILS) {
      id++;
      links.push_back(std::make_shared<Link>(id, token(id)));
      side.worker->makeBeside(links.back(), links[0]->id);
      until([&] { return side.saw(id, Event::made); }, "making a further rail");
    }
    return links;
  };
  const auto from = railsOf(a), to = railsOf(b);
  for (uint32_t rail = 0; rail < RAILS; rail++) {
    meet(b, *to[rail], *from[rail], 0, from[rail]->token, rail, RAILS);
    meet(a, *from[rail], *to[rail], b.worker->port(), to[rail]->token, rail, RAILS);
    until([&] { return a.saw(from[rail]->id, Event::open) && b.saw(to[rail]->id, Event::open); }, "opening a rail");
  }
  uint32_t head = 0;
  const auto write = [&](uint32_t bytes) {
    for (uint32_t i = 0; i < bytes; i++) from[0]->out->base[head++ & 65535] = static_cast<uint8_t>(random());
  };
  const auto put = [&](uint32_t rail) {
    a.worker->publish(from[rail]->id, head);
    until([&] { return to[rail]->peerHead.load() == head; }, "landing a stripe");
  };
  const auto whole = [&] { return std::memcmp(from[0]->out->base, to[0]->in->base, 65536) == 0; };
  for (int round = 0; round < 20; round++) {
    write(round == 0 ? 65536 : 8 * (1 + random() % 8192));
    for (uint32_t rail = RAILS; rail-- > 0;) {
      require(!whole(), "a rail puts its own stripe alone");
      put(rail);
    }
    require(whole(), "the stripes make the whole");
  }
  write(65536);
  for (uint32_t rail = 0; rail < RAILS; rail++) {
    put(rail);
    a.worker->close(from[rail]->id);
    b.worker->close(to[rail]->id);
  }
  require(whole(), "rings serve until their last rail is closed");
  std::printf("%u rails put their stripes\n", RAILS);
}

}  // namespace

int main(int argc, char** argv) {
  setenv("UCX_HANDLE_ERRORS", "none", 0);
  setenv("UCX_MEM_EVENTS", "no", 0);
  setenv("UCX_LOG_LEVEL", "fatal", 0);
  setenv("UCX_RC_RX_QUEUE_LEN", "1024", 0);
  const std::string absent = ucx.load();
  if (!absent.empty()) {
    std::printf("skipped: %s\n", absent.c_str());
    return 0;
  }
  progress = ucx.ucp_worker_progress;
  ucx.ucp_worker_progress = [](ucp_worker_h worker) { return progress(worker) + endless.load(); };
  const unsigned seed = argc > 1 ? static_cast<unsigned>(std::atoi(argv[1])) : std::random_device{}();
  std::printf("seed %u\n", seed);
  std::mt19937 random(seed);
  Side a, b;
  uint32_t id = 0;

  // Both rings wrap around many times.
  auto left = make(a, ++id), right = make(b, ++id);
  meet(b, *right, *left, 0, left->token);
  meet(a, *left, *right, b.worker->port(), right->token);
  until([&] { return a.saw(left->id, Event::open) && b.saw(right->id, Event::open); }, "opening");
  uint32_t head = 0;
  for (int round = 0; round < 50; round++) {
    const uint32_t bytes = 8 * (1 + random() % 4000);
    for (Link* link : {left.get(), right.get()})
      for (uint32_t i = 0; i < bytes; i++) link->out->base[(head + i) & 65535] = static_cast<uint8_t>(head + i * 7 + (link == left.get()));
    head += bytes;
    a.worker->publish(left->id, head);
    b.worker->publish(right->id, head);
    until([&] { return left->peerHead.load() == head && right->peerHead.load() == head; }, "landing");
    for (uint32_t i = 0; i < bytes; i++) {
      const uint32_t at = (head - bytes + i) & 65535;
      require(right->in->base[at] == static_cast<uint8_t>(head - bytes + i * 7 + 1), "the right bytes at the right");
      require(left->in->base[at] == static_cast<uint8_t>(head - bytes + i * 7), "the right bytes at the left");
    }
    a.worker->consume(left->id, head);
    b.worker->consume(right->id, head);
    until([&] { return left->peerConsumed.load() == head && right->peerConsumed.load() == head; }, "consuming");
  }
  std::printf("50 rounds both ways\n");

  // Peers that never stop sending must not block requests, the watchdog or shutdown.
  {
    Side hurried(200);
    auto lonely = make(hurried, ++id);
    endless.store(true);
    meet(hurried, *lonely, *left, 0, left->token);
    until([&] { return hurried.saw(lonely->id, Event::failed); }, "a task and the watchdog of a worker that is never idle");
    hurried.worker.reset();
    endless.store(false);
  }
  std::printf("a busy worker was watched and ended\n");

  // A worker that was not offered a link gets no endpoint, even if it was offered others. The link stays free for its intended peer, and
  // for no other after that.
  {
    Side stranger;
    auto own = make(stranger, ++id), late = make(stranger, ++id), awaited = make(b, ++id), right = make(a, ++id);
    const auto refused = [&](Link& link, const Token& shown) {
      const int held = b.worker->held();
      meet(stranger, link, *awaited, b.worker->port(), shown);
      until([&] { return stranger.saw(link.id, Event::failed); }, "turning a stranger away");
      require(b.worker->held() == held, "a stranger gets no endpoint");
    };
    meet(b, *awaited, *right, 0, right->token);
    refused(*own, right->token);
    meet(a, *right, *awaited, b.worker->port(), awaited->token);
    until([&] { return a.saw(right->id, Event::open) && b.saw(awaited->id, Event::open); }, "opening for the one that is awaited");
    refused(*late, awaited->token);
    a.worker->close(right->id);
    b.worker->close(awaited->id);
  }
  std::printf("strangers were turned away\n");

  // The other side sees a long run of bytes either completely or not at all.
  constexpr uint32_t run = 480 * 1024;
  auto writer = make(a, ++id, 1 << 20), reader = make(b, ++id, 1 << 20);
  meet(b, *reader, *writer, 0, writer->token);
  meet(a, *writer, *reader, b.worker->port(), reader->token);
  until([&] { return a.saw(writer->id, Event::open) && b.saw(reader->id, Event::open); }, "opening for long runs");
  for (uint32_t round = 0; round < 20; round++) {
    a.worker->publish(writer->id, (2 * round + 1) * run);
    a.worker->publish(writer->id, (2 * round + 2) * run);
    for (uint32_t seen = 0; seen != (2 * round + 2) * run; seen = reader->peerHead.load()) {
      const uint32_t at = seen & ((1 << 20) - 1);
      require(seen % run == 0 || at == 0, "a head is seen only where one was published, or at the ring's end");
    }
  }
  a.worker->close(writer->id);
  b.worker->close(reader->id);

  striped(a, b, id, random);

  // The first part of the token alone grants no access.
  {
    Side wary(1000);
    auto thief = make(a, ++id), victim = make(wary, ++id);
    Token half = victim->token;
    half[15]++;
    meet(wary, *victim, *thief, 0, thief->token);
    meet(a, *thief, *victim, wary.worker->port(), half);
    until([&] { return wary.saw(victim->id, Event::failed); }, "refusal");
    require(!wary.saw(victim->id, Event::open) && !a.saw(thief->id, Event::open), "a wrong token opens nothing");
    a.worker->close(thief->id);
  }

  // The device refuses writes outside the ring. UCX performs emulated writes from any sender.
  if (!overTcp()) {
    for (const bool over : {false, true}) {
      auto liar = make(a, ++id), other = make(b, ++id);
      meet(b, *other, *liar, 0, liar->token);
      meet(a, *liar, *other, b.worker->port(), other->token);
      until([&] { return a.saw(liar->id, Event::open) && b.saw(other->id, Event::open); }, "opening for a stray write");
      std::memset(liar->out->base, 1, 4096);
      a.worker->aim(liar, over ? other->in->base + other->in->length - 8 : foreign);
      a.worker->publish(liar->id, 4096);
      until([&] { return a.saw(liar->id, Event::failed); }, "refusing a stray write");
      require(std::all_of(foreign, foreign + sizeof foreign, [](uint8_t byte) { return byte == 0; }), "nothing lands where nobody was let");
      require(other->peerHead.load() == 0, "a stray write is no frame");
      a.worker->close(liar->id);
      b.worker->close(other->id);
    }
    std::printf("writes outside of the ring were refused\n");
  }

  // A silent peer is detected even if the ring is full and all sent data has been confirmed.
  {
    std::atomic<bool> over{false};
    Side patient(overTcp() ? 1000 : 10'000), silent;
    auto full = make(patient, ++id), other = make(silent, ++id);
    meet(silent, *other, *full, 0, full->token);
    meet(patient, *full, *other, silent.worker->port(), other->token);
    until([&] { return patient.saw(full->id, Event::open) && silent.saw(other->id, Event::open); }, "opening for a full ring");
    patient.worker->publish(full->id, 65536);
    until([&] { return other->peerHead.load() == 65536; }, "filling a ring");
    full->starved.store(true);
    silent.worker->freeze(over);
    until([&] { return patient.saw(full->id, Event::failed); }, "noticing that nobody answers");
    over.store(true);
  }
  std::printf("a silent reader was noticed\n");

  // Each false announcement ends the receiver's link, and none of its data is received.
  struct Lie {
    Kind kind;
    uint32_t position, length;
  };
  const Lie lies[] = {{Kind::data, 0, 0},          {Kind::data, 12, 12},    {Kind::data, 131072, 131072},  {Kind::data, 4096, 8},
                      {Kind::data, 65536, 65544},  {Kind::probe, 0, 4096},  {Kind::data, 8, 4294967288u}, {Kind::got, 8, 0}};
  for (const Lie& lie : lies) {
    auto liar = make(a, ++id), other = make(b, ++id);
    meet(b, *other, *liar, 0, liar->token);
    meet(a, *liar, *other, b.worker->port(), other->token);
    until([&] { return a.saw(liar->id, Event::open) && b.saw(other->id, Event::open); }, "opening for a lie");
    a.worker->say(liar, lie.kind, lie.position, lie.length);
    until([&] { return b.saw(other->id, Event::failed); }, "seeing through a lie");
    require(other->peerHead.load() == 0, "nothing of a lie lands");
    a.worker->close(liar->id);
    b.worker->close(other->id);
  }
  std::printf("%zu lies were seen through\n", std::size(lies));

  // Links are closed at random times.
  for (int i = 0; i < 200; i++) {
    auto one = make(a, ++id), other = make(b, ++id);
    meet(b, *other, *one, 0, one->token);
    meet(a, *one, *other, b.worker->port(), other->token);
    if (random() % 2 == 0) a.worker->publish(one->id, 4096);
    if (random() % 4 == 0) until([&] { return a.saw(one->id, Event::open); }, "opening one of many");
    (random() % 2 == 0 ? a : b).worker->close(random() % 2 == 0 ? one->id : other->id);
    a.worker->close(one->id);
    b.worker->close(other->id);
  }
  a.worker->close(left->id);
  b.worker->close(right->id);
  until([&] { return a.worker->held() == 0 && b.worker->held() == 0; }, "giving everything back");
  std::printf("200 links given up, nothing held\n");

  // A worker stops while bytes are in flight.
  auto last = make(a, ++id), gone = make(b, ++id);
  meet(b, *gone, *last, 0, last->token);
  meet(a, *last, *gone, b.worker->port(), gone->token);
  until([&] { return a.saw(last->id, Event::open); }, "opening the last");
  a.worker->publish(last->id, 65536);
  b.worker.reset();
  a.worker->publish(last->id, 131072);
  until([&] { return a.saw(last->id, Event::failed); }, "noticing that the other is gone");
  a.worker->close(last->id);
  until([&] { return a.worker->held() == 0; }, "giving the last back");
  std::printf("a lost worker was noticed\n");
}
