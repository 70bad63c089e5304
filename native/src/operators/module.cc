// This part is both a Node.js addon, through which a thread selects the kernels, and a custom operator library of ONNX Runtime, which
// loads the same file and calls RegisterCustomOps.
#include <napi.h>

#include <atomic>
#include <cstring>
#include <exception>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>

#include "operators.h"

namespace gradmesh::operators {

namespace {

/**
 * The indices of functions in the OrtApi table. They, the constants and `CustomOp` follow onnxruntime_c_api.h, which no npm package
 * includes. test/interop/short/onnxruntime-api.test.ts checks them against that header.
 */
enum Function : size_t {
  CreateStatus = 0,
  GetErrorMessage = 2,
  CreateCustomOpDomain = 26,
  CustomOpDomain_Add = 27,
  AddCustomOpDomain = 28,
  GetTensorMutableData = 51,
  GetDimensionsCount = 61,
  GetDimensions = 62,
  GetTensorTypeAndShape = 65,
  KernelInfoGetAttribute_float = 85,
  KernelInfoGetAttribute_int64 = 86,
  KernelContext_GetInputCount = 88,
  KernelContext_GetInput = 90,
  KernelContext_GetOutput = 91,
  ReleaseStatus = 93,
  ReleaseTensorTypeAndShapeInfo = 99,
  KernelInfoGetAttributeArray_int64 = 163,
  KernelContext_ParallelFor = 274
};
/** The first API version with all of these functions, and the version that `CustomOp` describes. */
constexpr uint32_t API_VERSION = 17, OPERATOR_VERSION = 16;
constexpr int ORT_FAIL = 1;
constexpr int ONNX_TENSOR_ELEMENT_DATA_TYPE_FLOAT = 1;
constexpr int ONNX_TENSOR_ELEMENT_DATA_TYPE_UINT8 = 2;
constexpr int ONNX_TENSOR_ELEMENT_DATA_TYPE_INT64 = 7;
constexpr int INPUT_OUTPUT_REQUIRED = 0;
constexpr int INPUT_OUTPUT_OPTIONAL = 1;
constexpr int OrtMemTypeDefault = 0;

struct CustomOp {
  uint32_t version;
  void* CreateKernel;
  const char* (*GetName)(const CustomOp*);
  const char* (*GetExecutionProviderType)(const CustomOp*);
  int (*GetInputType)(const CustomOp*, size_t);
  size_t (*GetInputTypeCount)(const CustomOp*);
  int (*GetOutputType)(const CustomOp*, size_t);
  size_t (*GetOutputTypeCount)(const CustomOp*);
  void* KernelCompute;
  void (*KernelDestroy)(void* kernel);
  int (*GetInputCharacteristic)(const CustomOp*, size_t);
  int (*GetOutputCharacteristic)(const CustomOp*, size_t);
  int (*GetInputMemoryType)(const CustomOp*, size_t);
  void* GetVariadicInputMinArity;
  void* GetVariadicInputHomogeneity;
  void* GetVariadicOutputMinArity;
  void* GetVariadicOutputHomogeneity;
  void* (*CreateKernelV2)(const CustomOp*, const void* api, const void* info, void** kernel);
  void* (*KernelComputeV2)(void* kernel, void* context);
};

/** The members that later versions of OrtCustomOp add are all null. */
struct Registration : CustomOp {
  void* later[16];
  const Operator* definition;
};

struct Kernel {
  const Operator* definition;
  Attributes attributes;
};

void* const* api = nullptr;

template <typename Result, typename... Arguments>
Result invoke(Function function, Arguments... arguments) {
  return reinterpret_cast<Result (*)(Arguments...)>(api[function])(arguments...);
}

/** Calls a function that returns a status, and throws if the status is an error. */
template <typename... Arguments>
void check(Function function, Arguments... arguments) {
  void* const status = invoke<void*>(function, arguments...);
  if (status == nullptr) return;
  const std::runtime_error error(invoke<const char*>(GetErrorMessage, status));
  invoke<void>(ReleaseStatus, status);
  throw error;
}

/** Runs `body` and returns its outcome as a status, because no exception may reach ONNX Runtime through its C interface. */
template <typename Body>
void* statusOf(Body body) {
  try {
    body();
    return nullptr;
  } catch (const std::exception& error) {
    return invoke<void*>(CreateStatus, ORT_FAIL, error.what());
  }
}

/** Reads an attribute, and returns whether the node has it. */
template <typename... Results>
bool readAttribute(Function function, const void* info, const char* name, Results... results) {
  void* const status = invoke<void*>(function, info, name, results...);
  if (status != nullptr) invoke<void>(ReleaseStatus, status);
  return status == nullptr;
}

Attributes attributesOf(const void* info) {
  const auto pair = [&](const char* name) {
    Shape values(2);
    size_t count = values.size();
    values.resize(readAttribute(KernelInfoGetAttributeArray_int64, info, name, values.data(), &count) ? count : 0);
    return values;
  };
  Attributes a{pair("kernel"), pair("strides"), pair("pads"), pair("output"), pair("image")};
  readAttribute(KernelInfoGetAttribute_int64, info, "flipped", &a.flipped);
  readAttribute(KernelInfoGetAttribute_int64, info, "tanh", &a.tanh);
  readAttribute(KernelInfoGetAttribute_int64, info, "transposed", &a.transposed);
  readAttribute(KernelInfoGetAttribute_int64, info, "guarded", &a.guarded);
  readAttribute(KernelInfoGetAttribute_float, info, "epsilon", &a.epsilon);
  readAttribute(KernelInfoGetAttribute_float, info, "scale", &a.scale);
  return a;
}

void* dataOf(void* value) {
  void* data = nullptr;
  check(GetTensorMutableData, value, &data);
  return data;
}

std::vector<Input> inputsOf(void* context) {
  size_t count = 0;
  check(KernelContext_GetInputCount, context, &count);
  std::vector<Input> inputs;
  for (size_t i = 0; i < count; i++) {
    void *value = nullptr, *info = nullptr;
    check(KernelContext_GetInput, context, i, &value);
    if (value == nullptr) break;
    check(GetTensorTypeAndShape, value, &info);
    const std::unique_ptr<void, void (*)(void*)> owned(info, [](void* done) { invoke<void>(ReleaseTensorTypeAndShapeInfo, done); });
    size_t rank = 0;
    check(GetDimensionsCount, info, &rank);
    inputs.push_back({Shape(rank), dataOf(value)});
    check(GetDimensions, info, inputs.back().shape.data(), rank);
  }
  return inputs;
}

/**
 * Runs tasks on the session's threads.
 *
 * ONNX Runtime's calling thread spins until the others have finished. If one of them shares its core, that wastes a whole time slice for
 * each operator. So the calling thread waits here instead, after its last task, and offers its core meanwhile.
 */
void runTasks(void* context, size_t count, const std::function<void(size_t)>& task) {
  struct Tasks {
    const std::function<void(size_t)>& task;
    const size_t count;
    const std::thread::id caller;
    std::atomic<size_t> started{0}, finished{0};
    std::atomic<bool> outOfMemory{false};
  } tasks{task, count, std::this_thread::get_id()};
  void (*const run)(void*, size_t) = [](void* data, size_t index) {
    Tasks& all = *static_cast<Tasks*>(data);
    all.started++;
    try {
      all.task(index);
    } catch (const std::exception&) {
      // A task can fail only when it allocates its scratch memory.
      all.outOfMemory = true;
    }
    all.finished++;
    if (std::this_thread::get_id() != all.caller || all.started < all.count) return;
    while (all.finished < all.count) std::this_thread::yield();
  };
  if (count > 0) check(KernelContext_ParallelFor, context, run, count, size_t{0}, &tasks);
  if (tasks.outOfMemory) throw std::bad_alloc();
}

void compute(const Kernel& kernel, void* context) {
  const auto output = [=](size_t index, const Shape& shape) {
    void* value = nullptr;
    check(KernelContext_GetOutput, context, index, shape.data(), shape.size(), &value);
    if (value == nullptr) throw std::invalid_argument("the node lacks an output");
    return dataOf(value);
  };
  const auto parallel = [=](size_t count, const std::function<void(size_t)>& task) { runTasks(context, count, task); };
  kernel.definition->run({*selectedKernels(), kernel.attributes, inputsOf(context), output, parallel});
}

const Operator& definitionOf(const CustomOp* op) { return *static_cast<const Registration*>(op)->definition; }

int elementType(char letter) {
  if (letter == 'l') return ONNX_TENSOR_ELEMENT_DATA_TYPE_INT64;
  return letter == 'b' ? ONNX_TENSOR_ELEMENT_DATA_TYPE_UINT8 : ONNX_TENSOR_ELEMENT_DATA_TYPE_FLOAT;
}

/** Returns the description of an operator. It is never freed, because sessions may use it until the process ends. */
const CustomOp* describe(const Operator& definition) {
  auto* const op = new Registration{};
  op->definition = &definition;
  op->version = OPERATOR_VERSION;
  op->GetName = [](const CustomOp* self) { return definitionOf(self).name; };
  op->GetExecutionProviderType = [](const CustomOp*) { return "CPUExecutionProvider"; };
  op->GetInputTypeCount = [](const CustomOp* self) { return std::strlen(definitionOf(self).inputs); };
  op->GetOutputTypeCount = [](const CustomOp* self) { return std::strlen(definitionOf(self).outputs); };
  op->GetInputType = [](const CustomOp* self, size_t i) { return elementType(definitionOf(self).inputs[i]); };
  op->GetOutputType = [](const CustomOp* self, size_t i) { return elementType(definitionOf(self).outputs[i]); };
  op->GetInputCharacteristic = [](const CustomOp* self, size_t i) {
    return definitionOf(self).inputs[i] == 'o' ? INPUT_OUTPUT_OPTIONAL : INPUT_OUTPUT_REQUIRED;
  };
  op->GetOutputCharacteristic = [](const CustomOp*, size_t) { return INPUT_OUTPUT_REQUIRED; };
  op->GetInputMemoryType = [](const CustomOp*, size_t) { return OrtMemTypeDefault; };
  op->CreateKernelV2 = [](const CustomOp* self, const void*, const void* info, void** kernel) {
    return statusOf([&] { *kernel = new Kernel{&definitionOf(self), attributesOf(info)}; });
  };
  op->KernelComputeV2 = [](void* kernel, void* context) { return statusOf([&] { compute(*static_cast<Kernel*>(kernel), context); }); };
  op->KernelDestroy = [](void* kernel) { delete static_cast<Kernel*>(kernel); };
  return op;
}

void* createDomain() {
  void* domain = nullptr;
  check(CreateCustomOpDomain, "gradmesh", &domain);
  for (const Operator& definition : allOperators()) check(CustomOpDomain_Add, domain, describe(definition));
  return domain;
}

/** select(level) returns whether this processor has kernels for that instruction set. */
Napi::Value select(const Napi::CallbackInfo& info) {
  return Napi::Boolean::New(info.Env(), selectKernels(info[0].As<Napi::String>().Utf8Value().c_str()));
}

}  // namespace

struct ApiBase {
  void* const* (*getApi)(uint32_t version);
};

extern "C" __attribute__((visibility("default"))) void* RegisterCustomOps(void* options, const ApiBase* base) {
  // An older ONNX Runtime gets no operators, and then rejects a graph that has them.
  static const bool supported = (api = base->getApi(API_VERSION)) != nullptr;
  if (!supported || selectedKernels() == nullptr) return nullptr;
  return statusOf([&] {
    static void* const domain = createDomain();
    check(AddCustomOpDomain, options, domain);
  });
}

}  // namespace gradmesh::operators

static Napi::Object init(Napi::Env env, Napi::Object exports) {
  exports.Set("select", Napi::Function::New(env, gradmesh::operators::select));
  return exports;
}

NODE_API_MODULE(gradmesh_operators, init)
