// The fused CPU operators, independent of ONNX Runtime. models/native-operators.ts documents their inputs and outputs.
#pragma once
#include <functional>
#include <vector>

#include "kernels.h"

namespace gradmesh::operators {

using Shape = std::vector<int64_t>;

struct Input {
  Shape shape;
  const void* data = nullptr;
  const float* floats() const { return static_cast<const float*>(data); }
};

/** The attributes of all operators. Each operator reads some of them. */
struct Attributes {
  /** Two values each, for the height and the width. `pads` is the padding before the image, and `image` is the size of the input. */
  Shape kernel, strides, pads, output, image;
  int64_t flipped = 0, tanh = 0, transposed = 0, guarded = 0;
  float epsilon = 0, scale = 1;
};

/** One run of an operator. */
struct Call {
  const Kernels& kernels;
  const Attributes& attributes;
  /** Optional inputs that are absent are left out at the end. */
  std::vector<Input> inputs;
  /** Allocates an output. */
  std::function<void*(size_t index, const Shape&)> output;
  /** Runs tasks, possibly on several threads, and returns when all have finished. */
  std::function<void(size_t count, const std::function<void(size_t)>&)> parallel;
};

struct Operator {
  const char* name;
  /** One letter per tensor: `f` is float32, `b` is uint8, `l` is int64, and `o` is an optional float32. */
  const char *inputs, *outputs;
  /** Throws std::invalid_argument if the shapes do not fit each other. */
  void (*run)(const Call&);
};

const std::vector<Operator>& allOperators();

/** Chooses the kernels of all sessions in this process. It returns false if this processor cannot run that instruction set. */
bool selectKernels(const char* level);

/** Returns null before the first successful `selectKernels`. */
const Kernels* selectedKernels();

}  // namespace gradmesh::operators
