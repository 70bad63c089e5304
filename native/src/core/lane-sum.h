#pragma once
// Reduce-scatter and all-gather over TCP connections, by one thread: a piece is encrypted out of the arena, and at the other end decrypted and added to the
// arena or put there, while it is in the cache. Nothing lands in between, and nothing but pieces travels: both ends of a connection know from their
// programs which one is next.
#if defined(__linux__)
#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <thread>
#include <vector>

#include "aead.h"
#include "kernels.h"
#include "mapping.h"

namespace gradmesh {

/** Floats of a message. */
constexpr uint64_t LANE_PIECE = 16 * 1024;

/** What a rank does with a slice; native/tcp-allreduce.ts says what steps have to be like. */
struct LaneAction {
  enum Kind { send, reduce, place };
  Kind kind;
  uint32_t peer;
  uint32_t step;
};

/** Floats [start, end) of the array, and what is done with them, in order. */
struct LaneSlice {
  uint64_t start;
  uint64_t end;
  std::vector<LaneAction> actions;
};

/** One rank's part in the sums of a group. All of it is called by one thread. All ranks make the same sums in the same order. */
class LaneSum {
 public:
  /** How a sum ended: whole where there is no problem, else broken off because of `peer`. */
  struct Outcome {
    Problem problem;
    uint32_t peer = 0;
    /** Bytes that were written for it. */
    uint64_t sent = 0;
  };

  /**
   * @param floats - of the array, at the beginning of the arena
   * @param done - called by a thread of its own when a sum has ended
   */
  LaneSum(const Kernels& kernels, GradmeshArena* own, uint64_t floats, std::function<void(Outcome)> done);
  ~LaneSum();

  /** Takes a copy of a connected socket's descriptor, to send to `peer` or to receive from it. @param cipher - nullptr: the bytes travel as they are */
  Problem attach(uint32_t peer, bool sends, int socket, std::unique_ptr<Aead> cipher);

  /** Takes a plan while no sum is under way: slices that cover no float twice. @returns what is wrong. `plans()` - 1 is its number then */
  Problem plan(std::vector<LaneSlice> slices);
  size_t plans() const { return plans_.size(); }

  /** Begins the next sum: the own floats lie in the arena. After one that broke off there is none. */
  Problem begin(size_t plan);

  /** The kernel's view of one connection. */
  struct Traffic {
    uint32_t peer;
    /** Bytes that the peer has acknowledged, or that have arrived from it. */
    uint64_t bytes;
    /** Whether sent data has timed out and is still unacknowledged. A peer that merely does not read never causes this. */
    bool retransmitting;
  };

  /** Returns the traffic of each connection, in the order of `attach`. It may be called during a sum. */
  std::vector<Traffic> traffic() const;

  /** Ends sums for good: when this returns the arena is neither read nor written any more. Connections last as long as this object. */
  void stop();

 private:
  /** An action on its way through the pieces of its slice. Those of a slice lie one behind the other. */
  struct Flow {
    LaneAction action;
    uint64_t start, end;
    bool first;
    /** Pieces that it is done with. */
    uint64_t done = 0;

    uint64_t at() const { return start + done * LANE_PIECE; }
    size_t bytes() const;
    /** Whether the action before it is done with its next piece. */
    bool ready() const { return first || this[-1].done > done; }
  };
  struct Lane {
    uint32_t peer;
    bool sends;
    int socket;
    std::unique_ptr<Aead> cipher;
    /** Bytes [from, to) are messages that have not left, or have not been opened. */
    std::vector<float> memory;
    size_t from = 0, to = 0;
    /** Those of the present sum that have pieces left, and of them the one whose piece is next. */
    std::vector<Flow*> flows;
    Flow* head = nullptr;
    /** The system has no room, or no bytes: nothing is tried before `poll` says so. */
    bool waits = false;

    uint8_t* data() { return reinterpret_cast<uint8_t*>(memory.data()); }
    size_t tag() const { return cipher ? Aead::TAG : 0; }
    /** Finds `head`. */
    void look();
    /** The head is done with a piece. */
    void pass();
  };
  enum Duty { nothing, working, broken, ending };

  Lane* laneOf(const LaneAction& action);
  void work();
  /** Runs the present sum to its end. @returns false when it was stopped */
  bool run();
  /** @returns whether something moved */
  bool send(Lane& lane);
  bool receive(Lane& lane);
  /** Sleeps until a lane that waits may go on, or another thread calls. @param timeout - ms, as of poll */
  void await(int timeout);
  bool fail(const Lane& lane, Problem problem);
  float* floats() const { return reinterpret_cast<float*>(own_->address); }

  const Kernels& kernels_;
  GradmeshArena* const own_;
  const uint64_t floats_;
  const std::function<void(Outcome)> done_;
  std::vector<Lane> lanes_;
  std::vector<std::vector<Flow>> plans_;
  size_t plan_ = 0;
  Outcome outcome_;
  /** An eventfd, by which the thread is told that its duty has changed. */
  int call_ = -1;
  std::atomic<Duty> duty_{nothing};
  std::thread thread_;
};

}  // namespace gradmesh
#endif
