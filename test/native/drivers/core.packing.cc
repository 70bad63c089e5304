// Packs random messages for sanitizers. Each must come back with the same bits, and a damaged one must stay within its buffers.
#include <cstdio>
#include <cstring>
#include <random>
#include <string>

#include "core/packing.h"

using gradmesh::Packer;
using Bytes = std::vector<uint8_t>;

namespace {

/** Returns rows of zeros and of weighted values with few bits, among which some have any bits. */
Bytes messageOf(std::mt19937& rng) {
  const size_t count = 1 + rng() % (rng() % 2 == 0 ? 40 : 3000), row = 1 + rng() % 200, rowsPerUsed = 1 + rng() % 3;
  const size_t emptyBits = rng() % 20, valuesPerOdd = size_t{1} << rng() % 20, exponent = rng() % 3 * 124;
  const auto weight = static_cast<float>(1 + rng() % 2 * (rng() % 1000));
  Bytes message(4 * count);
  for (size_t i = 0; i < count; i++) {
    if (i / row % rowsPerUsed != rowsPerUsed - 1) continue;
    auto bits = static_cast<uint32_t>(((rng() & 0x807fffff) | (exponent + rng() % 8) << 23) >> emptyBits << emptyBits);
    if (rng() % valuesPerOdd == 0) bits = static_cast<uint32_t>(rng());
    float value;
    std::memcpy(&value, &bits, 4);
    if (weight != 1) value *= weight;
    std::memcpy(&message[4 * i], &value, 4);
  }
  return message;
}

}  // namespace

int main(int argc, char** argv) {
  const uint32_t seed = argc > 1 ? static_cast<uint32_t>(std::stoul(argv[1])) : std::random_device()();
  std::mt19937 rng(seed);
  int shortened = 0, wrong = 0;
  for (int i = 0; i < 20'000; i++) {
    Packer sender, receiver;
    const Bytes message = messageOf(rng);
    const size_t width = rng() % 2 == 0 ? 4 : rng() % 2 * 2;
    const auto [data, size] = sender.pack({message.data(), message.size()}, width, {rng() % 8 != 0, rng() % 2 == 0}).bytes;
    if (data == message.data()) continue;
    shortened++;
    Bytes restored(message.size(), 1);
    const auto unpack = [&](const Bytes& bytes) { return receiver.unpack({bytes.data(), bytes.size()}, width, restored.data(), restored.size()); };
    Bytes packed(data, data + size);
    wrong += size >= message.size() || size % 4 != 0 || !unpack(packed) || restored != message;
    wrong += unpack(Bytes(data, data + rng() % (size - 3)));
    for (int damage = 0; damage < 4; damage++) {
      packed[rng() % size] = static_cast<uint8_t>(rng());
      unpack(packed);
    }
  }
  std::printf("seed %u; %d messages shortened, %d wrong\n", seed, shortened, wrong);
  return wrong == 0 && shortened > 0 ? 0 : 1;
}
