#ifndef GRADMESH_CORE_PIPE_H
#define GRADMESH_CORE_PIPE_H
// The transports of the native allreduce and of a bridge.
#if defined(__linux__)
#include <poll.h>

#include <memory>
#include <string>

#include "../rings.h"
#include "aead.h"
#include "packing.h"

namespace gradmesh {

/** A pipe moves about this many bytes at a time. They fit into a core's cache, and no message is longer. */
constexpr size_t BATCH_BYTES = size_t{512} * 1024;

/** What both ends know about a message from their schedules. */
struct Message {
  /** A multiple of 4. */
  size_t bytes;
  /** The bytes of each value if the exponents may be coded, and otherwise 0. */
  size_t codedWidth;
};

/** The form of a connection's messages, on which both ends must agree. */
enum class Framing : uint8_t {
  /** Each message has its full size. */
  fixed,
  /** Each message follows its length, and a shorter one has coded exponents. Jobs without a script use this over TCP. */
  lengths,
  /** A shorter message comes from a `Packer`. Over TCP, its length is encrypted, because it shows which rows of an embedding are in use. */
  packed
};

/** Carries messages to a peer, or from it. No call blocks. Only `traffic` may be called from a second thread. */
class Pipe {
 public:
  struct Traffic {
    /** Bytes that the peer has acknowledged, or that have arrived from it. */
    uint64_t bytes;
    /** Whether sent data has timed out and is still unacknowledged. A peer that merely does not read never causes this. */
    bool retransmitting;
  };

  virtual ~Pipe() = default;

  /** Returns memory in which the next message may be built, or nullptr if the pipe has no room for it yet. */
  virtual uint8_t* reserve(Message message) = 0;
  /** Queues the reserved message, or a shorter form, from that memory or any other. @returns the number of bytes that will travel */
  virtual size_t write(Message message, ByteView text) = 0;

  /** Looks for more of the next message. @returns whether anything has arrived */
  virtual bool fetch(Message message) = 0;
  virtual bool has(Message message) const = 0;
  /**
   * Takes the next message, which the pipe must have.
   *
   * @param into - its destination. With nullptr, or if it has a shorter form, it stays in the pipe's memory until the next call.
   * @returns its bytes, whose address is nullptr if it is invalid
   */
  virtual ByteView read(Message message, uint8_t* into) = 0;

  /** Sends what has been written, or frees the room of what has been read. @returns whether that made progress */
  virtual bool flush() = 0;
  virtual bool isFlushed() const = 0;

  /** Returns what `poll` must report before the pipe can move again. The descriptor is -1 if the pipe is not blocked. */
  virtual pollfd awaited() const = 0;
  virtual void onReady() = 0;
  virtual Traffic traffic() const = 0;

  /** It is empty until the pipe fails. */
  std::string problem;
};

/**
 * @param socket - a connected socket, which the pipe closes
 * @param cipher - nullptr for an unencrypted connection
 */
std::unique_ptr<Pipe> createSocketPipe(int socket, bool sends, std::unique_ptr<Aead> cipher, Framing framing);

/** Both rings must be unused, and hold at least two batches. */
std::unique_ptr<Pipe> createRingPipe(std::shared_ptr<Rings> rings, bool sends, Framing framing);

}  // namespace gradmesh
#endif
#endif  // GRADMESH_CORE_PIPE_H
