// The addon calls ONNX Runtime through table indices and constants that it copies, because no npm package includes the C header.
// This test compiles them against the real header. conda-forge's onnxruntime-cpp has it in include/onnxruntime/core/session.
import { spawnSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import t from 'tap'

const include = process.env['GRADMESH_ORT_INCLUDE']
const skip = !include && 'set GRADMESH_ORT_INCLUDE to the folder that contains onnxruntime_c_api.h'
const source = readFileSync(new URL('../../../native/src/core/session-binding.cc', import.meta.url), 'utf8')

/** Returns the compiler's errors for a program that asserts each condition. */
function compileErrors(conditions: string[]): string {
  const assertions = conditions.map(condition => `static_assert(${condition}, "${condition}");`)
  const input = ['#include <cstddef>', '#include <onnxruntime_c_api.h>', ...assertions].join('\n')
  const args = ['-std=c++23', '-fsyntax-only', '-w', `-I${include}`, '-x', 'c++', '-']
  const { error, stderr } = spawnSync(process.env['CXX'] ?? 'g++', args, { input, encoding: 'utf8' })
  if (error !== undefined) throw error
  return stderr
}

const isAt = (name: string, index: number) => `offsetof(OrtApi, ${name}) == ${index} * sizeof(void*)`

t.test('every index that the addon uses is the position of that function in OrtApi', { skip }, async t => {
  const entries = /enum Function : size_t \{([^}]*)\}/.exec(source)![1]!.split(',')
  const conditions = entries.map(entry => {
    const [name, index] = entry.split('=')
    return isAt(name!.trim(), Number(index))
  })
  t.ok(conditions.length >= 32, 'the table was found')
  t.equal(compileErrors([...conditions, 'offsetof(OrtApiBase, GetApi) == 0']), '')
  t.match(compileErrors([isAt('Run', 10)]), /static.assert/, 'a wrong index is detected')
})

t.test("the addon's constants and element types have the values of the header", { skip }, async t => {
  const constants = Array.from(source.matchAll(/^constexpr int (\w+) = (\d+);/gm), ([, name, value]) => `${name} == ${value}`)
  const aliases: Record<string, string> = { float32: 'float', float64: 'double' }
  const types = Array.from(
    source.matchAll(/\{"(\w+)", (\d+), \d+, napi_/g),
    ([, name, value]) => `ONNX_TENSOR_ELEMENT_DATA_TYPE_${(aliases[name!] ?? name!).toUpperCase()} == ${value}`
  )
  t.ok(constants.length >= 4 && types.length >= 12, 'the constants were found')
  t.equal(compileErrors([...constants, ...types]), '')
})

t.test("the fused operators' indices, constants and description of an operator follow the header", { skip }, async t => {
  const module = readFileSync(new URL('../../../native/src/operators/module.cc', import.meta.url), 'utf8')
  const functions = Array.from(module.matchAll(/^ {2}([A-Z]\w+) = (\d+),?$/gm), ([, name, index]) => isAt(name!, Number(index)))
  const constants = Array.from(module.matchAll(/^constexpr int (\w+) = (\d+);/gm), ([, name, value]) => `${name} == ${value}`)
  // Each member takes the space of one pointer.
  const members = Array.from(
    /struct CustomOp \{([^}]*)\}/.exec(module)![1]!.matchAll(/(\w+)(?:\)\(.*)?;$/gm),
    ([, name], i) => `offsetof(OrtCustomOp, ${name}) == ${i} * sizeof(void*)`
  )
  t.ok(functions.length >= 18 && constants.length >= 7 && members.length >= 19, 'the definitions were found')
  t.equal(compileErrors([...functions, ...constants, ...members]), '')
})
