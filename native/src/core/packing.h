#ifndef GRADMESH_CORE_PACKING_H
#define GRADMESH_CORE_PACKING_H
// Shortens a message of gradients without loss. The search runs on the native thread, in host memory, so it adds no wait for a GPU. A
// message has a header of 12 bytes and goes through these stages, or is sent as it is if they would not shorten it:
//
// 1. A bitmap replaces each 64 bytes of zeros, such as the unused rows of an embedding.
// 2. Float32 values are divided by an odd factor that they share, if that is exact. This undoes their weighting by samples or tokens.
// 3. If 32 sampled values end in empty bytes, the lower 16 bits of all values travel apart. Each block of 128 keeps only the bytes that it
//    uses. While exponents are coded, each value may instead have a length of its own (lower-halves.cc).
//
// Gradient                                         Bits for a value   With coded exponents
// A row of zeros                                   0.1                0.1
// One micro-batch under bfloat16 autocast          16                 12
// One micro-batch under float16 autocast           24                 17
// A sum of two to four under bfloat16 autocast     26 to 32           17 to 19
// Other float32                                    32                 28
//
// Sums have fewer zeros and empty bits than their terms, so two ranks swap their whole gradients, and both add them. In a larger group, at
// least half of the messages hold sums. The search has not been timed on RDMA hardware.
#include <cstddef>
#include <cstdint>
#include <vector>

namespace gradmesh {

struct ByteView {
  const uint8_t* data;
  /** A multiple of 4. */
  size_t size;
};

/** Packs and unpacks one message at a time. `width` is 4 for float32, 2 for bfloat16, and 0 for other values. */
class Packer {
 public:
  struct Effort {
    /** Whether to look for zeros and empty bits. */
    bool searches;
    /** Whether to use the codes that pay only if the link is slower than the CPU. */
    bool isLinkSlow;
  };

  struct Packed {
    /** It is the message itself unless it is shorter. It stays valid until the next call. */
    ByteView bytes;
    /** Whether the search has found something. */
    bool hasFound;
  };

  Packed pack(ByteView message, size_t width, Effort effort);

  /** It stays within both buffers even if a peer changes `packed` meanwhile. @returns false if that is no message of this size */
  bool unpack(ByteView packed, size_t width, uint8_t* message, size_t size);

 private:
  void reserve(size_t size);

  std::vector<uint8_t> packed_, bitmap_, kept_, quotients_, upper_, lower_;
};

}  // namespace gradmesh
#endif  // GRADMESH_CORE_PACKING_H
