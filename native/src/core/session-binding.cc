// Creates sessions through the C API of the ONNX Runtime that onnxruntime-node has loaded into this process. Outputs are written to the
// caller's memory, whereas the package's own binding copies each output to new memory. native/session.ts documents the calls.
#include "binding.h"

#if defined(__linux__)
#include <dlfcn.h>

#include <cstring>
#include <memory>
#include <string>
#include <vector>

namespace gradmesh {

namespace {

/**
 * The indices of functions in the OrtApi table, which only grows at its end. No npm package includes onnxruntime_c_api.h, so the indices
 * and the constants below are copied from it. test/interop/onnxruntime-api.test.ts checks them against the header.
 */
enum Function : size_t {
  GetErrorMessage = 2,
  CreateEnv = 3,
  CreateSessionFromArray = 8,
  Run = 9,
  CreateSessionOptions = 10,
  DisableMemPattern = 17,
  SetSessionGraphOptimizationLevel = 23,
  SetIntraOpNumThreads = 24,
  SessionGetInputCount = 30,
  SessionGetOutputCount = 31,
  SessionGetInputName = 36,
  SessionGetOutputName = 37,
  CreateTensorWithDataAsOrtValue = 49,
  GetTensorMutableData = 51,
  GetTensorElementType = 60,
  GetDimensionsCount = 61,
  GetDimensions = 62,
  GetTensorTypeAndShape = 65,
  CreateCpuMemoryInfo = 69,
  AllocatorFree = 76,
  GetAllocatorWithDefaultOptions = 78,
  ReleaseStatus = 93,
  ReleaseMemoryInfo = 94,
  ReleaseSession = 95,
  ReleaseValue = 96,
  ReleaseTensorTypeAndShapeInfo = 99,
  ReleaseSessionOptions = 100,
  AddSessionConfigEntry = 130,
  SessionOptionsAppendExecutionProvider_CUDA_V2 = 204,
  CreateCUDAProviderOptions = 205,
  ReleaseCUDAProviderOptions = 208,
  SessionOptionsAppendExecutionProvider = 216
};
/** An API version that has all of these functions. Every later ONNX Runtime supports it. */
constexpr uint32_t API_VERSION = 13;
constexpr int ORT_LOGGING_LEVEL_WARNING = 2;
constexpr int ORT_ENABLE_ALL = 99;
constexpr int OrtArenaAllocator = 1;
constexpr int OrtMemTypeDefault = 0;

struct ElementType {
  const char* name;
  int number;
  size_t bytes;
  napi_typedarray_type array;
};
constexpr ElementType ELEMENT_TYPES[] = {
    {"float32", 1, 4, napi_float32_array}, {"uint8", 2, 1, napi_uint8_array},     {"int8", 3, 1, napi_int8_array},
    {"uint16", 4, 2, napi_uint16_array},   {"int16", 5, 2, napi_int16_array},     {"int32", 6, 4, napi_int32_array},
    {"int64", 7, 8, napi_bigint64_array},  {"bool", 9, 1, napi_uint8_array},      {"float16", 10, 2, napi_uint16_array},
    {"float64", 11, 8, napi_float64_array}, {"uint32", 12, 4, napi_uint32_array}, {"uint64", 13, 8, napi_biguint64_array}};

/** Returns the OrtApi table, or nullptr if onnxruntime-node has not been loaded. */
void* const* table() {
  static void* const* found = [] {
    struct Base {
      void* const* (*getApi)(uint32_t version);
    };
    void* library = dlopen("libonnxruntime.so.1", RTLD_NOW | RTLD_NOLOAD);
    const auto base = library == nullptr ? nullptr : reinterpret_cast<const Base* (*)()>(dlsym(library, "OrtGetApiBase"));
    return base == nullptr ? nullptr : base()->getApi(API_VERSION);
  }();
  return found;
}

template <typename Result, typename... Arguments>
Result plain(Function function, Arguments... arguments) {
  return reinterpret_cast<Result (*)(Arguments...)>(table()[function])(arguments...);
}

/** Calls a function that returns a status, and throws if the status is an error. */
template <typename... Arguments>
void call(Napi::Env env, Function function, Arguments... arguments) {
  void* status = plain<void*>(function, arguments...);
  if (status == nullptr) return;
  const std::string message = plain<const char*>(GetErrorMessage, status);
  plain<void>(ReleaseStatus, status);
  throw Napi::Error::New(env, message);
}

template <Function Release>
struct Releaser {
  void operator()(void* thing) const { plain<void>(Release, thing); }
};
template <Function Release>
using Owned = std::unique_ptr<void, Releaser<Release>>;
using Tensor = Owned<ReleaseValue>;

class Session : public Napi::ObjectWrap<Session> {
 public:
  static Napi::Function define(Napi::Env env) {
    return DefineClass(env, "Session",
                       {StaticMethod<&Session::possible>("possible"), InstanceMethod<&Session::run>("run"), InstanceAccessor<&Session::inputNames>("inputNames"),
                        InstanceAccessor<&Session::outputNames>("outputNames")});
  }

  /** new Session(model, threads, provider) */
  explicit Session(const Napi::CallbackInfo& info) : Napi::ObjectWrap<Session>(info) {
    const Napi::Env env = info.Env();
    if (table() == nullptr) throw Napi::Error::New(env, "onnxruntime-node is not loaded");
    if (!info[0].IsTypedArray() || !info[1].IsNumber() || !info[2].IsString())
      throw Napi::TypeError::New(env, "a session takes a model's bytes, a number of threads and a provider");
    void* made = nullptr;
    // ONNX Runtime returns the same environment to every caller. It is never released, because other threads' sessions use it.
    call(env, CreateEnv, ORT_LOGGING_LEVEL_WARNING, "gradmesh", &made);
    void* const ortEnv = made;
    call(env, CreateCpuMemoryInfo, OrtArenaAllocator, OrtMemTypeDefault, &made);
    memory_.reset(made);
    call(env, CreateSessionOptions, &made);
    const Owned<ReleaseSessionOptions> options(made);
    call(env, SetSessionGraphOptimizationLevel, options.get(), ORT_ENABLE_ALL);
    call(env, SetIntraOpNumThreads, options.get(), info[1].As<Napi::Number>().Int32Value());
    call(env, DisableMemPattern, options.get());
    // Threads spin between operators, because waking a thread takes longer than most operators. They sleep between runs.
    call(env, AddSessionConfigEntry, options.get(), "session.force_spinning_stop", "1");
    append(env, options.get(), info[2].As<Napi::String>());
    const auto model = info[0].As<Napi::Uint8Array>();
    call(env, CreateSessionFromArray, ortEnv, static_cast<const void*>(model.Data()), model.ByteLength(), options.get(), &made);
    session_.reset(made);
    inputs_ = names(env, SessionGetInputCount, SessionGetInputName);
    outputs_ = names(env, SessionGetOutputCount, SessionGetOutputName);
  }

 private:
  /** possible() returns whether ONNX Runtime is loaded and supports API_VERSION. */
  static Napi::Value possible(const Napi::CallbackInfo& info) { return Napi::Boolean::New(info.Env(), table() != nullptr); }

  /** Adds an execution provider that takes precedence over the CPU. It uses the first device that is visible to this process. */
  static void append(Napi::Env env, void* options, const std::string& provider) {
    if (provider == "cuda") {
      void* made = nullptr;
      call(env, CreateCUDAProviderOptions, &made);
      const Owned<ReleaseCUDAProviderOptions> defaults(made);
      call(env, SessionOptionsAppendExecutionProvider_CUDA_V2, options, static_cast<const void*>(defaults.get()));
    } else if (provider == "webgpu") {
      const char* const* const none = nullptr;
      call(env, SessionOptionsAppendExecutionProvider, options, "WebGPU", none, none, size_t{0});
    } else if (provider != "cpu") {
      throw Napi::Error::New(env, "unsupported execution provider: " + provider);
    }
  }

  Napi::Value inputNames(const Napi::CallbackInfo& info) { return listOf(info.Env(), inputs_); }
  Napi::Value outputNames(const Napi::CallbackInfo& info) { return listOf(info.Env(), outputs_); }

  /** run(feeds, fetches) returns the outputs for which `fetches` provides no memory. */
  Napi::Value run(const Napi::CallbackInfo& info) {
    const Napi::Env env = info.Env();
    if (!info[0].IsObject() || !info[1].IsObject()) throw Napi::TypeError::New(env, "feeds and fetches must be objects that map names to tensors");
    const auto feeds = info[0].As<Napi::Object>();
    const auto fetches = info[1].As<Napi::Object>();
    std::vector<Tensor> values;
    std::vector<const char*> names;
    std::vector<void*> given;
    for (const std::string& name : inputs_) {
      values.push_back(tensor(feeds.Get(name), name));
      given.push_back(values.back().get());
      names.push_back(name.c_str());
    }
    const size_t inputs = given.size();
    for (const std::string& name : outputs_) {
      const Napi::Value place = fetches.Get(name);
      values.push_back(place.IsNull() ? Tensor() : tensor(place, name));
      given.push_back(values.back().get());
      names.push_back(name.c_str());
    }
    call(env, Run, session_.get(), static_cast<void*>(nullptr), names.data(), given.data(), inputs, names.data() + inputs, outputs_.size(),
         given.data() + inputs);
    auto made = Napi::Object::New(env);
    for (size_t i = 0; i < outputs_.size(); i++) {
      if (values[inputs + i]) continue;
      const Tensor value(given[inputs + i]);
      made.Set(outputs_[i], copyOf(env, value.get()));
    }
    return made;
  }

  /** Creates a tensor that uses the caller's memory. */
  Tensor tensor(const Napi::Value& value, const std::string& name) {
    const Napi::Env env = value.Env();
    const auto wrong = [&](const char* what) { return Napi::TypeError::New(env, "tensor " + name + ": " + what); };
    if (!value.IsObject()) throw wrong("it is missing");
    const auto object = value.As<Napi::Object>();
    const Napi::Value data = object.Get("data");
    const Napi::Value dims = object.Get("dims");
    const std::string type = object.Get("type").ToString();
    const ElementType* element = nullptr;
    for (const ElementType& one : ELEMENT_TYPES) {
      if (type == one.name) element = &one;
    }
    if (element == nullptr || !data.IsTypedArray() || !dims.IsArray()) throw wrong("it needs a numeric type, a typed array and a shape");
    const auto list = dims.As<Napi::Array>();
    std::vector<int64_t> shape;
    double size = 1;
    for (uint32_t i = 0; i < list.Length(); i++) {
      const double dimension = list.Get(i).ToNumber().DoubleValue();
      if (!(dimension >= 0 && dimension <= 9007199254740991)) throw wrong("its shape must contain only non-negative numbers");
      shape.push_back(static_cast<int64_t>(dimension));
      size *= dimension;
    }
    napi_typedarray_type array;
    size_t length = 0;
    void* memory = nullptr;
    if (napi_get_typedarray_info(env, data, &array, &length, &memory, nullptr, nullptr) != napi_ok || array != element->array)
      throw wrong("its data does not match its type");
    if (size != static_cast<double>(length)) throw wrong("its data length does not match its shape");
    void* made = nullptr;
    call(env, CreateTensorWithDataAsOrtValue, memory_.get(), memory, length * element->bytes, static_cast<const int64_t*>(shape.data()), shape.size(),
         element->number, &made);
    return Tensor(made);
  }

  static Napi::Value copyOf(Napi::Env env, void* value) {
    void* made = nullptr;
    call(env, GetTensorTypeAndShape, value, &made);
    const Owned<ReleaseTensorTypeAndShapeInfo> info(made);
    int type = 0;
    size_t rank = 0;
    call(env, GetTensorElementType, info.get(), &type);
    call(env, GetDimensionsCount, info.get(), &rank);
    std::vector<int64_t> shape(rank);
    call(env, GetDimensions, info.get(), shape.data(), rank);
    void* memory = nullptr;
    call(env, GetTensorMutableData, value, &memory);
    auto dims = Napi::Array::New(env, rank);
    size_t size = 1;
    for (uint32_t i = 0; i < rank; i++) {
      dims[i] = static_cast<double>(shape[i]);
      size *= static_cast<size_t>(shape[i]);
    }
    for (const ElementType& element : ELEMENT_TYPES) {
      if (element.number != type) continue;
      auto buffer = Napi::ArrayBuffer::New(env, size * element.bytes);
      if (size > 0) std::memcpy(buffer.Data(), memory, size * element.bytes);
      napi_value data = nullptr;
      if (napi_create_typedarray(env, element.array, size, buffer, 0, &data) != napi_ok) break;
      auto tensor = Napi::Object::New(env);
      tensor["type"] = element.name;
      tensor["dims"] = dims;
      tensor["data"] = Napi::Value(env, data);
      return tensor;
    }
    throw Napi::Error::New(env, "an output has a non-numeric element type");
  }

  std::vector<std::string> names(Napi::Env env, Function count, Function name) {
    void* allocator = nullptr;
    call(env, GetAllocatorWithDefaultOptions, &allocator);
    size_t length = 0;
    call(env, count, static_cast<const void*>(session_.get()), &length);
    std::vector<std::string> found;
    for (size_t i = 0; i < length; i++) {
      char* text = nullptr;
      call(env, name, static_cast<const void*>(session_.get()), i, allocator, &text);
      found.emplace_back(text);
      call(env, AllocatorFree, allocator, static_cast<void*>(text));
    }
    return found;
  }

  static Napi::Value listOf(Napi::Env env, const std::vector<std::string>& names) {
    auto list = Napi::Array::New(env, names.size());
    for (uint32_t i = 0; i < names.size(); i++) list[i] = names[i];
    return list;
  }

  Owned<ReleaseMemoryInfo> memory_;
  Owned<ReleaseSession> session_;
  std::vector<std::string> inputs_;
  std::vector<std::string> outputs_;
};

}  // namespace

void exportSession(Napi::Env env, Napi::Object exports) { exports["Session"] = Session::define(env); }

}  // namespace gradmesh
#endif
