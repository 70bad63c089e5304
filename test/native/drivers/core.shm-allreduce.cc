// Runs native/src/core/shm-allreduce.cc without JavaScript, for sanitizers. It runs allreduces of 2 to 5 ranks on threads and checks the
// order of additions bit for bit, and also lets a rank abort at a random time. It hangs if a wake-up is lost, and exits with 1 on a
// difference.
#include <condition_variable>
#include <cstdio>
#include <cstring>
#include <mutex>
#include <random>
#include <unistd.h>

#include "core/shm-allreduce.h"

using namespace gradmesh;

namespace {

constexpr uint8_t TOKEN[SEALED_TOKEN] = {7};
std::mt19937 rng;
int failures = 0;

struct Rank {
  Mapping* arena = nullptr;
  std::string id;
  std::unique_ptr<ShmAllreduce> sum;
  std::mutex mutex;
  std::condition_variable ended;
  int outcome = 0;

  float* floats() { return reinterpret_cast<float*>(arena->address); }

  /** Runs the next allreduce and returns its outcome. */
  ShmAllreduce::Outcome run(size_t plan) {
    const ShmAllreduce::Outcome at = sum->begin(plan);
    if (at != ShmAllreduce::Outcome::working) return at;
    std::unique_lock<std::mutex> lock(mutex);
    ended.wait(lock, [this] { return outcome != 0; });
    const auto result = static_cast<ShmAllreduce::Outcome>(outcome);
    outcome = 0;
    return result;
  }
};

/** A chain that starts after the owner, and a tree. These two orders give different bits. */
std::vector<int32_t> orderOf(uint32_t owner, uint32_t world, bool tree) {
  std::vector<int32_t> order;
  if (tree && world == 4) return {0, 1, ShmSlice::ADD, 2, 3, ShmSlice::ADD, ShmSlice::ADD};
  for (uint32_t k = 1; k <= world; k++) {
    order.push_back(static_cast<int32_t>((owner + k) % world));
    if (k > 1) order.push_back(ShmSlice::ADD);
  }
  return order;
}

float evaluate(const std::vector<int32_t>& order, const std::vector<std::vector<float>>& from, uint64_t i) {
  std::vector<float> stack;
  for (const int32_t item : order) {
    if (item >= 0) stack.push_back(from[static_cast<size_t>(item)][i]);
    else {
      const float right = stack.back();
      stack.pop_back();
      stack.back() = stack.back() + right;
    }
  }
  return stack[0];
}

std::vector<std::unique_ptr<Rank>> group(uint32_t world, uint64_t floats) {
  std::vector<std::unique_ptr<Rank>> ranks;
  const Kernels* const* levels = availableKernels();
  int count = 0;
  while (levels[count] != nullptr) count++;
  for (uint32_t r = 0; r < world; r++) {
    ranks.push_back(std::make_unique<Rank>());
    Rank& rank = *ranks.back();
    rank.id = std::to_string(rng()) + "-" + std::to_string(r);
    if (!create(floats * 4 + 4, rank.id, false, &rank.arena).empty()) std::exit(1);
    rank.sum = std::make_unique<ShmAllreduce>(*levels[rng() % static_cast<uint32_t>(count)], rank.arena, floats, r, world, [&rank](ShmAllreduce::Outcome outcome) {
      std::lock_guard<std::mutex> lock(rank.mutex);
      rank.outcome = static_cast<int>(outcome);
      rank.ended.notify_one();
    });
    if (!rank.sum->create(TOKEN).empty()) std::exit(1);
  }
  for (uint32_t r = 0; r < world; r++)
    for (uint32_t o = 0; o < world; o++)
      if (o != r && !ranks[r]->sum->attach(o, getpid(), ranks[o]->sum->descriptor(), TOKEN, ranks[o]->arena->fd, ranks[o]->arena->bytes, ranks[o]->id).empty())
        std::exit(1);
  return ranks;
}

void release(std::vector<std::unique_ptr<Rank>>& ranks) {
  for (auto& rank : ranks) {
    rank->sum.reset();
    rank->arena->release(rank->arena);
  }
}

void sums(uint32_t world, uint64_t floats, bool tree) {
  auto ranks = group(world, floats);
  std::vector<ShmSlice> slices;
  for (uint32_t r = 0; r < world; r++) slices.push_back({r, r * floats / world, (r + 1) * floats / world, orderOf(r, world, tree)});
  std::vector<ShmSlice> spread = {{1, 0, floats, {1}}};
  for (auto& rank : ranks) failures += !rank->sum->plan(slices).empty() || !rank->sum->plan(spread).empty();
  for (int round = 0; round < 4; round++) {
    std::vector<std::vector<float>> before(world, std::vector<float>(floats));
    for (uint32_t r = 0; r < world; r++) {
      float x = 1;
      for (uint64_t i = 0; i < floats; i++) before[r][i] = x = i % 64 != 0 ? x * -1.37f : static_cast<float>(static_cast<int32_t>(rng())) / 1e9f;
      std::memcpy(ranks[r]->floats(), before[r].data(), floats * 4);
    }
    const bool spreads = round == 3;
    std::vector<std::thread> threads;
    std::atomic<int> wrong{0};
    for (auto& rank : ranks) threads.emplace_back([&rank, &wrong, spreads] { wrong += rank->run(spreads ? 1 : 0) != ShmAllreduce::Outcome::whole; });
    for (auto& thread : threads) thread.join();
    failures += wrong;
    const uint64_t step = floats > 5000 ? 127 : 1;
    for (uint64_t i = 0; i < floats; i += step) {
      float expected = before[1][i];
      for (const ShmSlice& slice : slices) if (!spreads && i >= slice.start && i < slice.end) expected = evaluate(slice.order, before, i);
      for (auto& rank : ranks) if (std::memcmp(&rank->floats()[i], &expected, 4) != 0) failures++;
    }
  }
  release(ranks);
}

/** One rank aborts at a random time. The others must end, and any that completes must have the right sum. */
void givesUp(uint32_t world, uint64_t floats) {
  auto ranks = group(world, floats);
  std::vector<ShmSlice> slices;
  for (uint32_t r = 0; r < world; r++) slices.push_back({r, r * floats / world, (r + 1) * floats / world, orderOf(r, world, false)});
  for (uint32_t r = 0; r < world; r++) {
    failures += !ranks[r]->sum->plan(slices).empty();
    for (uint64_t i = 0; i < floats; i++) ranks[r]->floats()[i] = static_cast<float>(1u << r);
  }
  const bool begins = rng() % 4 != 0;
  const auto pause = std::chrono::microseconds(rng() % 300);
  std::vector<std::thread> threads;
  std::atomic<int> wrong{0};
  for (uint32_t r = 1; r < world; r++) {
    threads.emplace_back([&, r] {
      if (ranks[r]->run(0) != ShmAllreduce::Outcome::whole) return;
      for (uint64_t i = 0; i < floats; i++) wrong += ranks[r]->floats()[i] != static_cast<float>((1u << world) - 1);
    });
  }
  if (begins) ranks[0]->sum->begin(0);
  std::this_thread::sleep_for(pause);
  ranks[0]->sum->stop();
  // The memory has been released, so other work may now overwrite it.
  for (uint64_t i = 0; i < floats; i++) ranks[0]->floats()[i] = -1;
  for (auto& thread : threads) thread.join();
  for (uint64_t i = 0; i < floats; i++) wrong += ranks[0]->floats()[i] != -1;
  failures += wrong;
  release(ranks);
}

}  // namespace

int main(int argc, char** argv) {
  const uint32_t seed = argc > 1 ? static_cast<uint32_t>(std::stoul(argv[1])) : std::random_device()();
  rng.seed(seed);
  std::printf("seed %u\n", seed);
  for (uint32_t world = 2; world <= 5; world++)
    for (const uint64_t floats : {uint64_t{1}, uint64_t{5}, uint64_t{1000}, SMALL_FLOATS + 1, CHUNK_FLOATS * 3 + 17, INLINE_FLOATS + 5}) sums(world, floats, world == 4);
  std::printf("sums of 2 to 5 ranks, %d wrong\n", failures);
  for (int i = 0; i < 200; i++) givesUp(2 + rng() % 3, 1 + rng() % (CHUNK_FLOATS * 8));
  std::printf("200 groups given up, %d mappings left\n", liveMappings());
  failures += liveMappings() != 0;
  {
    auto ranks = group(2, 100);
    ShmAllreduce& sum = *ranks[0]->sum;
    failures += sum.plan({{0, 0, 60, {1, 0, -1}}, {1, 50, 100, {0, 1, -1}}}).empty();
    failures += sum.plan({{0, 0, 101, {1, 0, -1}}}).empty() || sum.plan({{2, 0, 10, {1, 0, -1}}}).empty();
    failures += sum.plan({{0, 0, 10, {1, -1}}}).empty() || sum.plan({{0, 0, 10, {}}}).empty() || sum.plan({{0, 0, 10, {1, 2, -1}}}).empty();
    ShmAllreduce other(*availableKernels()[0], ranks[0]->arena, 100, 0, 2, [](ShmAllreduce::Outcome) {});
    failures += !other.create(TOKEN).empty();
    const int fd = ranks[1]->sum->descriptor(), arena = ranks[1]->arena->fd;
    const uint64_t bytes = ranks[1]->arena->bytes;
    const uint8_t lie[SEALED_TOKEN] = {8};
    failures += other.attach(1, getpid(), fd, lie, arena, bytes, ranks[1]->id).empty();
    failures += other.attach(1, getpid(), arena, TOKEN, arena, bytes, ranks[1]->id).empty();
    failures += other.attach(1, getpid(), fd, TOKEN, arena, bytes + 4096, ranks[1]->id).empty();
    failures += other.attach(1, getpid(), fd, TOKEN, arena, 100, ranks[1]->id).empty();
    failures += other.attach(1, getpid(), fd, TOKEN, arena, bytes, "another").empty();
    failures += other.attach(0, getpid(), fd, TOKEN, arena, bytes, ranks[1]->id).empty();
    failures += !other.attach(1, getpid(), fd, TOKEN, arena, bytes, ranks[1]->id).empty();
    other.stop();
    release(ranks);
  }
  std::printf(failures == 0 ? "all good\n" : "%d failures\n", failures);
  return failures == 0 ? 0 : 1;
}
