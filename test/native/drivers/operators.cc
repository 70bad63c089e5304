// Runs every fused operator on random shapes without ONNX Runtime, for sanitizers. ONNX Runtime's arena would hide an access past the end
// of a tensor, whereas here each tensor has an allocation of exactly its size. It exits with 1 if an output is not written in full.
#include "operators/operators.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <limits>
#include <random>
#include <set>
#include <stdexcept>
#include <string>
#include <thread>

using namespace gradmesh::operators;

namespace {

/** The member that holds the values depends on the tensor's letter in `Operator`. */
struct Tensor {
  Shape shape;
  std::vector<float> floats;
  std::vector<uint8_t> bytes;
  std::vector<int64_t> integers;

  const void* data(char letter) const {
    if (letter == 'b') return bytes.data();
    if (letter == 'l') return integers.data();
    return floats.data();
  }
};

using Tensors = std::vector<Tensor>;

size_t sizeOf(const Shape& shape) {
  size_t size = 1;
  for (const int64_t extent : shape) size *= static_cast<size_t>(extent);
  return size;
}

/** Runs the tasks on two new threads. Their scratch memory starts empty, so it has exactly the size that the operator asks for. */
void runOnTwoThreads(size_t count, const std::function<void(size_t)>& task) {
  const auto runFrom = [&](size_t first) {
    for (size_t i = first; i < count; i += 2) task(i);
  };
  std::array<std::thread, 2> threads{std::thread(runFrom, 0), std::thread(runFrom, 1)};
  for (std::thread& thread : threads) thread.join();
}

Tensors runOperator(const Operator& op, const Attributes& attributes, const Tensors& inputs) {
  Tensors outputs(std::string(op.outputs).size());
  const auto allocate = [&](size_t index, const Shape& shape) -> void* {
    Tensor& output = outputs[index];
    output.shape = shape;
    if (op.outputs[index] == 'b') return (output.bytes = std::vector<uint8_t>(sizeOf(shape))).data();
    return (output.floats = std::vector<float>(sizeOf(shape), std::numeric_limits<float>::quiet_NaN())).data();
  };
  Call call{*selectedKernels(), attributes, {}, allocate, runOnTwoThreads};
  for (size_t i = 0; i < inputs.size(); i++) call.inputs.push_back({inputs[i].shape, inputs[i].data(op.inputs[i])});
  op.run(call);
  return outputs;
}

class Cases {
 public:
  explicit Cases(unsigned seed) : random_(seed) {}

  void runAll() {
    windows();
    normalizations();
    elementwise();
    attention();
  }

  size_t operatorsRun() const { return names_.size(); }

 private:
  int64_t between(int64_t least, int64_t most) { return std::uniform_int_distribution<int64_t>(least, most)(random_); }

  Tensor tensor(const Shape& shape) {
    Tensor result{shape, std::vector<float>(sizeOf(shape)), {}, {}};
    for (float& value : result.floats) value = std::uniform_real_distribution<float>(-1, 1)(random_);
    return result;
  }

  /** Leaves out the last input, which is optional, half of the time. */
  Tensors lastOptional(Tensors inputs) {
    if (between(0, 1) == 0) inputs.pop_back();
    return inputs;
  }

  /** Runs an operator, and then once more with one input of another shape, which it must accept or refuse. */
  Tensors run(const std::string& name, const Attributes& attributes, Tensors inputs) {
    const Operator& op = *std::find_if(allOperators().begin(), allOperators().end(), [&](const Operator& o) { return name == o.name; });
    names_.insert(name);
    Tensors outputs;
    // This thread's scratch memory starts empty too.
    std::thread([&] { outputs = runOperator(op, attributes, inputs); }).join();
    for (const Tensor& output : outputs) {
      if (std::none_of(output.floats.begin(), output.floats.end(), [](float value) { return std::isnan(value); })) continue;
      std::printf("%s left a NaN in its output\n", op.name);
      std::fflush(stdout);
      std::_Exit(1);
    }
    shrink(inputs[static_cast<size_t>(between(0, static_cast<int64_t>(inputs.size()) - 1))]);
    try {
      runOperator(op, attributes, inputs);
    } catch (const std::invalid_argument&) {  // NOLINT(bugprone-empty-catch)
      // A refusal is the usual answer.
    }
    return outputs;
  }

  /** Drops an axis of a tensor or shortens it, possibly to nothing. */
  void shrink(Tensor& input) {
    const auto axis = input.shape.begin() + between(0, static_cast<int64_t>(input.shape.size()) - 1);
    if (between(0, 3) == 0) input.shape.erase(axis);
    else *axis = between(0, *axis - 1);
    const auto cut = [&](auto& values) {
      values.resize(std::min(values.size(), sizeOf(input.shape)));
      values.shrink_to_fit();
    };
    cut(input.floats);
    cut(input.bytes);
    cut(input.integers);
  }

  void windows() {
    Attributes a;
    for (int axis = 0; axis < 2; axis++) {
      const int64_t kernel = between(1, 4), stride = between(1, 3), before = between(0, kernel - 1), size = kernel + between(0, 12);
      a.kernel.push_back(kernel);
      a.strides.push_back(stride);
      a.pads.push_back(before);
      a.image.push_back(size);
      a.output.push_back((before + size + between(0, kernel - 1) - kernel) / stride + 1);
    }
    a.flipped = between(0, 1);
    const int64_t channels = between(1, 20), filters = between(1, 40);
    const Tensor x = tensor({between(1, 3), channels, a.image[0], a.image[1]});
    Shape weights = {filters, channels, a.kernel[0], a.kernel[1]};
    if (a.flipped != 0) std::swap(weights[0], weights[1]);
    const Tensors convolved = run("Conv", a, lastOptional({x, tensor(weights), tensor({filters})}));
    run("ConvWeightGradient", a, {convolved[0], x});
    run("MaxPoolGradient", a, run("MaxPool", a, {x}));
  }

  void normalizations() {
    Attributes a;
    a.epsilon = 0.01F;
    const int64_t channels = between(1, 5), length = between(1, 80);
    const Tensor x = tensor({between(1, 4), channels, between(1, 9), length}), scale = tensor({channels});
    const Tensors batch = run("BatchNorm", a, {x, scale, scale});
    run("BatchNormGradient", a, {batch[0], x, scale, batch[1], batch[2]});
    const Tensors layer = run("LayerNorm", a, lastOptional({x, tensor({length}), tensor({length})}));
    run("LayerNormGradient", a, {layer[0], x, tensor({length})});
  }

  void elementwise() {
    Attributes a;
    a.tanh = between(0, 1);
    const Tensor x = tensor({between(1, between(0, 9) == 0 ? 40000 : 70)});
    run("GeluGradient", a, {run("Gelu", a, {x})[0], x});
    run("ReluGradient", a, {x, x});
    const int64_t rows = between(1, 900), width = between(1, 40), count = between(1, 30);
    Tensor indices{{count}, {}, {}, std::vector<int64_t>(static_cast<size_t>(count))};
    for (int64_t& index : indices.integers) index = between(-rows, rows - 1);
    run("GatherGradient", a, {tensor({count, width}), tensor({rows, width}), indices});
  }

  void attention() {
    Attributes a;
    a.transposed = between(0, 1);
    a.guarded = between(0, 1);
    const int64_t heads = between(1, 3), queries = between(1, 110), keys = between(1, 45), size = between(1, 35);
    const Tensor k = tensor(a.transposed != 0 ? Shape{heads, size, keys} : Shape{heads, keys, size});
    const Tensor mask = tensor({between(0, 1) == 0 ? 1 : heads, between(0, 1) == 0 ? 1 : queries, keys});
    Tensors inputs = lastOptional({tensor({heads, queries, size}), k, tensor({heads, keys, between(1, 35)}), mask});
    const Tensors attended = run("Attention", a, inputs);
    inputs.insert(inputs.begin(), attended[0]);
    run("AttentionGradient", a, inputs);
  }

  std::mt19937 random_;
  std::set<std::string> names_;
};

}  // namespace

int main() {
  constexpr int ROUNDS = 150;
  int levels = 0;
  for (const char* level : {"avx2", "avx512"}) {
    if (!selectKernels(level)) continue;
    Cases cases(1);
    for (int round = 0; round < ROUNDS; round++) cases.runAll();
    std::printf("%s: %zu of %zu operators ran on %d shapes each\n", level, cases.operatorsRun(), allOperators().size(), ROUNDS);
    if (cases.operatorsRun() != allOperators().size()) return 1;
    levels++;
  }
  if (levels == 0) std::puts("this processor runs none of the fused operators");
  return levels == 0 ? 1 : 0;
}
