// Runs native/src/core/tcp-allreduce.cc without JavaScript, for sanitizers. It runs rings and butterflies of ranks on threads, over sockets
// with tiny buffers, and also lets a rank abort at a random time. It hangs on a deadlock, and exits with 1 on a difference.
#include <dlfcn.h>
#include <sys/socket.h>
#include <unistd.h>

#include <condition_variable>
#include <cstdio>
#include <mutex>
#include <optional>
#include <random>
#include <utility>

#include "core/tcp-allreduce.h"

using namespace gradmesh;

namespace {

std::mt19937 rng;
std::atomic<int> failures{0};

struct Rank {
  Mapping* arena = nullptr;
  std::mutex mutex;
  std::condition_variable ended;
  std::optional<bool> whole;
  std::unique_ptr<TcpAllreduce> sum;

  ~Rank() {
    sum.reset();
    closeDescriptor(arena);
    arena->release(arena);
  }

  float* floats() { return reinterpret_cast<float*>(arena->address); }

  /** Runs the next allreduce and returns whether it completed. */
  bool run() {
    failures += !sum->begin(0, true).empty();
    std::unique_lock<std::mutex> lock(mutex);
    ended.wait(lock, [this] { return whole.has_value(); });
    return *std::exchange(whole, std::nullopt);
  }
};
using Ranks = std::vector<std::unique_ptr<Rank>>;

/** The plan of a ring or, for four ranks, of recursive doubling, in which both partners must send before they add. */
std::vector<TcpAction> programOf(uint32_t slice, uint32_t rank, uint32_t world) {
  if (world == 4) return {{TcpAction::send, rank ^ 1, 0}, {TcpAction::reduce, rank ^ 1, 0}, {TcpAction::send, rank ^ 2, 1}, {TcpAction::reduce, rank ^ 2, 1}};
  const uint32_t left = (rank + world - 1) % world, right = (rank + 1) % world, hop = (rank + 2 * world - slice - 1) % world;
  std::vector<TcpAction> actions;
  if (hop > 0) actions.push_back({TcpAction::reduce, left, hop - 1});
  actions.push_back({TcpAction::send, right, hop});
  if (rank != slice) actions.push_back({TcpAction::place, left, world - 1 + hop});
  if (rank != slice && right != slice) actions.push_back({TcpAction::send, right, world + hop});
  return actions;
}

Ranks group(uint32_t world, uint64_t floats) {
  Ranks ranks;
  for (uint32_t r = 0; r < world; r++) {
    Rank* rank = ranks.emplace_back(std::make_unique<Rank>()).get();
    failures += !create(floats * sizeof(float), "lanes", false, &rank->arena).empty();
    rank->sum = std::make_unique<TcpAllreduce>(*availableKernels()[0], rank->arena, floats, [rank](TcpAllreduce::Outcome outcome) {
      std::lock_guard<std::mutex> lock(rank->mutex);
      rank->whole = outcome.problem.empty();
      rank->ended.notify_one();
    });
  }
  const Framing framing = rng() % 4 == 0 ? Framing::lengths : Framing::packed;
  const bool encrypted = Aead::available() && rng() % 4 != 0;
  for (uint32_t from = 0; from < world; from++) {
    for (uint32_t to = 0; to < world; to++) {
      if (from == to) continue;
      int ends[2];
      const int buffered = 1 + static_cast<int>(rng() % 100'000);
      failures += socketpair(AF_UNIX, SOCK_STREAM, 0, ends) != 0 || setsockopt(ends[0], SOL_SOCKET, SO_SNDBUF, &buffered, sizeof buffered) != 0;
      const uint8_t key[Aead::KEY] = {static_cast<uint8_t>(from), static_cast<uint8_t>(to)};
      auto cipher = [&] { return encrypted ? std::make_unique<Aead>(key, 5) : nullptr; };
      failures += !ranks[from]->sum->attach(to, true, ends[0], cipher(), framing).empty() || !ranks[to]->sum->attach(from, false, ends[1], cipher(), framing).empty();
      for (const int end : ends) close(end);
    }
  }
  for (uint32_t r = 0; r < world; r++) {
    std::vector<TcpSlice> slices;
    for (uint32_t s = 0; s < world; s++) slices.push_back({s * floats / world, (s + 1) * floats / world, programOf(s, r, world)});
    failures += !ranks[r]->sum->plan(slices).empty();
  }
  return ranks;
}

/** Each rank contributes its own bit, scaled to distinguish elements and rounds. Returns whether the allreduce completed. */
bool round(Rank& rank, uint32_t r, uint32_t world, uint64_t floats, uint32_t number) {
  auto factor = [&](uint64_t i) { return static_cast<float>((i + number) % 1009); };
  for (uint64_t i = 0; i < floats; i++) rank.floats()[i] = static_cast<float>(1u << r) * factor(i);
  if (!rank.run()) return false;
  int wrong = 0;
  for (uint64_t i = 0; i < floats; i++) wrong += rank.floats()[i] != static_cast<float>((1u << world) - 1) * factor(i);
  failures += wrong;
  return true;
}

void sums(uint32_t world, uint64_t floats) {
  Ranks ranks = group(world, floats);
  std::vector<std::thread> threads;
  for (uint32_t r = 0; r < world; r++) {
    threads.emplace_back([&, r] {
      for (uint32_t number = 0; number < 3; number++) failures += !round(*ranks[r], r, world, floats, number);
    });
  }
  for (auto& thread : threads) thread.join();
}

/** The first rank stops at a random time and reuses its memory. The others must end with the right sum or with an error. */
void givesUp(uint32_t world, uint64_t floats) {
  Ranks ranks = group(world, floats);
  std::vector<std::thread> threads;
  for (uint32_t r = 1; r < world; r++) {
    threads.emplace_back([&, r] {
      round(*ranks[r], r, world, floats, 0);
      // The end of their generation would do the same.
      ranks[r]->sum.reset();
    });
  }
  float* own = ranks[0]->floats();
  for (uint64_t i = 0; i < floats; i++) own[i] = static_cast<float>(i % 1009);
  if (rng() % 8 != 0) failures += !ranks[0]->sum->begin(0).empty();
  std::this_thread::sleep_for(std::chrono::microseconds(rng() % 3000));
  ranks[0]->sum->stop();
  for (uint64_t i = 0; i < floats; i++) own[i] = -1;
  ranks[0]->sum.reset();
  for (auto& thread : threads) thread.join();
  for (uint64_t i = 0; i < floats; i++) failures += own[i] != -1;
}

}  // namespace

int main(int argc, char** argv) {
  const uint32_t seed = argc > 1 ? static_cast<uint32_t>(std::stoul(argv[1])) : std::random_device()();
  rng.seed(seed);
  dlopen("libcrypto.so.3", RTLD_NOW | RTLD_GLOBAL);
  std::printf("seed %u; %s\n", seed, Aead::available() ? "encrypted and plain" : "plain alone: libcrypto.so.3 is not here");
  for (uint32_t world = 2; world <= 5; world++)
    for (const uint64_t floats : {uint64_t{1}, uint64_t{1000}, PIECE_FLOATS * 3 + 17, PIECE_FLOATS * 70 + rng() % PIECE_FLOATS}) sums(world, floats);
  std::printf("sums of 2 to 5 ranks, %d wrong\n", failures.load());
  for (int i = 0; i < 100; i++) givesUp(2 + rng() % 3, 1 + rng() % (PIECE_FLOATS * 8));
  std::printf("100 groups given up, %d mappings left\n", liveMappings());
  return failures + liveMappings() == 0 ? 0 : 1;
}
