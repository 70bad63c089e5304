#pragma once
// Allreduce over the arenas of several processes on one host. Each rank maps the others' memory read-only and writes only to its own. The
// only data that is copied is the slices that other ranks have reduced.
#if defined(__linux__)
#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "../sealed.h"
#include "kernels.h"
#include "mapping.h"

namespace gradmesh {

/** The maximum number of ranks in an allreduce. */
constexpr uint32_t MAX_RANKS = 256;
/** The number of floats that a rank reduces before it makes them available to the others. */
constexpr uint64_t CHUNK_FLOATS = 16 * 1024;
/**
 * Arrays of up to this many floats are shared as copies. For them, waiting costs more than having every rank copy and reduce everything.
 */
constexpr uint64_t SMALL_FLOATS = 8 * 1024;
/** An allreduce of up to this many floats takes a few milliseconds, and is first attempted on the calling thread. */
constexpr uint64_t INLINE_FLOATS = 4 * 1024 * 1024;

/**
 * A slice that one rank reduces. `order` is an expression in reverse Polish notation: a rank stands for its data, and ADD adds the two
 * preceding operands. The caller thus chooses the order of the additions, which determines the exact result.
 */
struct ShmSlice {
  static constexpr int32_t ADD = -1;
  uint32_t owner;
  /** The range [start, end) of every rank's array. */
  uint64_t start;
  uint64_t end;
  std::vector<int32_t> order;
};

/** A rank's progress through an allreduce. Only that rank writes to it, and the others read it. */
struct ProgressBoard {
  SealedHeader sealed;
  /** The change counter, on which other ranks sleep. */
  alignas(64) std::atomic<uint32_t> word;
  /**
   * The rank and counter value on which the owner sleeps or is about to sleep, or 0 if it is awake. Other ranks read it to decide whether
   * to wake the owner.
   */
  alignas(64) std::atomic<uint64_t> sleepsOn;
  /** Set when the owner has aborted. The contents of its array are invalid from then on. */
  alignas(64) std::atomic<uint32_t> gone;
  /** The round for which the owner's input is ready. */
  alignas(64) std::atomic<uint64_t> arrived;
  /** The number of chunks of its own slices that the owner has reduced, counted over all rounds. */
  alignas(64) std::atomic<uint64_t> reduced;
  /** The last round in which the owner has received everything that it needs from the others. */
  alignas(64) std::atomic<uint64_t> finished;
  /** The last round that the owner has seen all ranks finish. */
  alignas(64) std::atomic<uint64_t> whole;
};
/** The board is followed by two copies of a small array: one for this round, and one for the previous round, which may still be read. */
constexpr size_t BOARD_BYTES = 4096;
constexpr size_t SHARED_BYTES = BOARD_BYTES + 2 * SMALL_FLOATS * sizeof(float);

/**
 * One rank's side of a group's allreduces. All methods must be called from one thread, which can be any thread. Each rank counts rounds by
 * itself, so all ranks must run the same allreduces in the same order.
 */
class ShmAllreduce {
 public:
  /** The status of a round. */
  enum class Outcome { working, whole, gone };

  /**
   * @param kernels - the kernels that perform the additions
   * @param floats - the length of the array at the start of each rank's arena
   * @param done - called on a background thread with the outcome of a round that had not ended when `begin` returned
   */
  ShmAllreduce(const Kernels& kernels, GradmeshArena* own, uint64_t floats, uint32_t rank, uint32_t world,
      std::function<void(Outcome)> done);
  ~ShmAllreduce();

  /** Creates this rank's board. @returns an error message for the user, or an empty string */
  Problem create(const uint8_t* token);
  int descriptor() const { return descriptor_; }

  /** Maps another rank's board and arena. */
  Problem attach(uint32_t rank, int pid, int descriptor, const uint8_t* token, int arena, uint64_t arenaBytes, const std::string& arenaId);

  /**
   * Adds a plan, whose number is then `plans()` - 1. Its slices must not overlap, and no round may be in progress.
   *
   * @returns an error message, or an empty string
   */
  Problem plan(std::vector<ShmSlice> slices);
  size_t plans() const { return plans_.size(); }

  /** Whether every other rank is attached. */
  bool complete() const;

  /**
   * Starts the next round. The previous round must have ended, and this rank's input must be in the arena. A small allreduce is attempted
   * immediately, for a limited time.
   *
   * @returns the outcome, or `working` if it will be passed to `done`
   */
  Outcome begin(size_t plan);
  /** Returns whether a round is in progress. */
  bool busy() const { return duty_.load() == 1; }

  /** Stops permanently. After this returns, nothing writes to the arena, and no other rank uses the arena's data in a result. */
  void stop();

 private:
  struct Step {
    /** Each operand is a rank, or a temporary if it is `world` or greater. `right` is unused if `copies` is set. */
    uint32_t left, right;
    /** The destination, which is a temporary or the rank itself. */
    uint32_t into;
    bool copies;
  };
  struct Part {
    uint64_t start, end;
    uint64_t firstChunk;
    std::vector<Step> steps;
  };
  struct Plan {
    /** The parts of each rank, in order. */
    std::vector<std::vector<Part>> parts;
    /** The number of chunks of each rank. */
    std::vector<uint64_t> chunks;
    /** The number of floats that this rank reduces or copies. */
    uint64_t work = 0;
  };
  struct Peer {
    SharedSealed board;
    Mapping* arena = nullptr;
    /** The number of chunks that the peer reduced before this round, and the number copied from it in this round. */
    uint64_t before = 0;
    uint64_t taken = 0;
  };

  /** The result of `advance`: it made progress, the round is complete, a rank has aborted, or it must wait for rank `waitsFor_`. */
  enum class Progress { made, whole, gone, waits };
  using Clock = std::chrono::steady_clock;

  Progress advance();
  Progress addUpAll();
  Progress gather();
  Progress finish();
  /** Advances until the round ends, until it has made no progress for a while (`waits`), or until the time limit (`made`). */
  Progress advanceUntil(Clock::time_point limit);
  void reduce(const Part& part, uint64_t chunk);
  void take(uint32_t from, const Part& part, uint64_t chunk);
  const float* floatsOf(uint32_t rank) const;
  /** Returns this round's copy of a small array. */
  float* copyIn(const SharedSealed& board) const;
  Progress waitFor(uint32_t rank, uint32_t seen);
  void end(Progress progress);
  /** Notifies the other ranks of the preceding stores. */
  void notify();
  void work();
  void sleep();
  ProgressBoard* board() const { return reinterpret_cast<ProgressBoard*>(board_->base); }
  ProgressBoard* board(uint32_t rank) const { return reinterpret_cast<ProgressBoard*>(peers_[rank].board->base); }

  const Kernels& kernels_;
  GradmeshArena* const own_;
  const uint64_t floats_;
  const uint32_t rank_;
  const uint32_t world_;
  /** Whether there are more ranks than cores, in which case a waiting rank yields its core. */
  const bool crowded_;
  const bool small_;
  int descriptor_ = -1;
  SharedSealed board_;
  std::vector<Peer> peers_;
  std::vector<Plan> plans_;
  std::vector<std::vector<float>> temporaries_;

  uint64_t round_ = 0;
  const Plan* plan_ = nullptr;
  bool arrivedAll_ = false;
  bool finished_ = false;
  uint64_t ownBefore_ = 0;
  uint64_t ownDone_ = 0;
  /** The rank to wait for, and the value that its change counter had before its progress was checked. */
  uint32_t waitsFor_ = 0;
  uint32_t seen_ = 0;
  /** The time at which the round last made progress or this rank woke up. */
  Clock::time_point moved_;

  const std::function<void(Outcome)> done_;
  /** The state of the background thread: 0 is idle, 1 is working on a round, and 2 tells it to exit. */
  std::atomic<uint32_t> duty_{0};
  std::atomic<bool> left_{false};
  std::thread thread_;
};

}  // namespace gradmesh
#endif
