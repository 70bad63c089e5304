// Runs native/src/shm without JavaScript, for sanitizers. It sends numbered bytes both ways between two links at varying speeds, and closes
// links at every stage while the other side publishes. It hangs if a wake-up is lost, and exits with 1 on a difference.
#include <condition_variable>
#include <cstdio>
#include <cstring>
#include <mutex>
#include <random>
#include <unistd.h>

#include "shm/link.h"

using namespace gradmesh;

namespace {

constexpr size_t RING = LEAST_RING;
constexpr uint8_t TOKEN[SEALED_TOKEN] = {1, 2, 3};

/** A side whose events wake the thread that works on it. */
struct Side {
  std::mutex mutex;
  std::condition_variable moved;
  int events = 0;
  RingLink link;

  void notify() {
    std::lock_guard<std::mutex> lock(mutex);
    events++;
    moved.notify_one();
  }
  void sleep() {
    std::unique_lock<std::mutex> lock(mutex);
    moved.wait(lock, [this] { return events > 0; });
    events = 0;
  }
  uint8_t* out() { return link.own()->base + RING_START; }
  const uint8_t* in() { return link.peer()->base + RING_START; }
};

bool attach(Side& a, Side& b) {
  return a.link.attach(getpid(), b.link.descriptor(), RING, TOKEN, [&a] { a.notify(); }).empty();
}

/** Sends and receives `total` numbered bytes, sleeping whenever it can do neither. Returns the number of wrong bytes. */
int exchange(Side& side, uint32_t total, uint32_t seed) {
  std::mt19937 random(seed);
  uint32_t head = 0, taken = 0;
  int wrong = 0;
  while (head < total || taken < total || side.link.peerConsumed() != head) {
    bool did = false;
    uint32_t room = static_cast<uint32_t>(RING) - (head - side.link.peerConsumed());
    if (head < total && room == 0) {
      // Check again after announcing the wait, because the data may have been consumed meanwhile.
      side.link.starve(true);
      room = static_cast<uint32_t>(RING) - (head - side.link.peerConsumed());
    }
    if (head < total && room > 0) {
      uint32_t n = 1 + random() % 5000;
      if (n > room) n = room;
      if (n > total - head) n = total - head;
      for (uint32_t i = 0; i < n; i++, head++) side.out()[head % RING] = static_cast<uint8_t>(head * 31 + (head >> 8));
      side.link.starve(false);
      side.link.publish(head);
      did = true;
    }
    const uint32_t there = side.link.peerHead() - taken;
    if (there > 0) {
      uint32_t n = 1 + random() % 7000;
      if (n > there) n = there;
      for (uint32_t i = 0; i < n; i++, taken++) wrong += side.in()[taken % RING] != static_cast<uint8_t>(taken * 31 + (taken >> 8));
      side.link.consume(taken);
      did = true;
    }
    if (did) continue;
    side.link.starve(true);
    const bool moved = side.link.peerHead() != taken || (head < total && head - side.link.peerConsumed() < RING) ||
                       (head == total && side.link.peerConsumed() == head);
    if (!moved) side.sleep();
  }
  return wrong;
}

}  // namespace

int main(int argc, char** argv) {
  const uint32_t seed = argc > 1 ? static_cast<uint32_t>(std::stoul(argv[1])) : std::random_device()();
  std::printf("seed %u\n", seed);
  std::mt19937 random(seed);
  int failures = 0;
  for (int round = 0; round < 20; round++) {
    Side a, b;
    if (!a.link.create(RING, TOKEN).empty() || !b.link.create(RING, TOKEN).empty() || !attach(a, b) || !attach(b, a)) return 1;
    const uint32_t s = random();
    int wrong = 0;
    std::thread other([&] { wrong = exchange(b, 1'000'000, s + 1); });
    failures += exchange(a, 1'000'000, s);
    other.join();
    failures += wrong;
  }
  std::printf("20 rounds both ways, %d bytes wrong\n", failures);
  for (int round = 0; round < 500; round++) {
    Side a, b;
    if (!a.link.create(RING, TOKEN).empty() || !b.link.create(RING, TOKEN).empty()) return 1;
    const int stage = static_cast<int>(random() % 4);
    if (stage > 0) failures += !attach(a, b);
    if (stage > 1) {
      failures += !attach(b, a);
      // The link is closed while the other side is still publishing.
      std::thread other([&] { for (uint32_t i = 1; i <= 200; i++) b.link.publish(i * 8); });
      for (uint32_t i = 1; i < random() % 50; i++) a.link.consume(i * 8);
      a.link.stop();
      other.join();
    }
    if (stage == 3) b.link.stop();
  }
  std::printf("500 links given up\n");
  Side a, b;
  uint8_t wrong[SEALED_TOKEN] = {9};
  failures += !a.link.create(RING, TOKEN).empty() || !b.link.create(RING, wrong).empty();
  failures += attach(a, b);
  failures += a.link.attach(getpid(), b.link.descriptor(), 2 * RING, wrong, [] {}).empty();
  failures += a.link.attach(getpid(), 0, RING, wrong, [] {}).empty();
  std::printf(failures == 0 ? "all good\n" : "%d failures\n", failures);
  return failures == 0 ? 0 : 1;
}
