import { create } from '@bufbuild/protobuf'
import { InvalidParametersError, MalformedError, TooLargeError } from '../../common/index.ts'
import { attributeTypes } from './constants.ts'
import {
  type AttributeProto,
  AttributeProtoSchema,
  type FunctionProto,
  type GraphProto,
  type ModelProto,
  type NodeProto,
  NodeProtoSchema,
  type TensorProto
} from './pb/onnx_pb.ts'

/** The maximum nesting depth of functions and branches. */
const MAX_DEPTH = 32

/** A graph whose functions and branches have been inlined. */
export interface FlatGraph {
  nodes: NodeProto[]
  /** The initializers of the branches. */
  initializers: TensorProto[]
  /** The branch that each node belongs to, by the name that its `If` uses for it. */
  branches: Map<NodeProto, string>
}

/**
 * Inlines calls to the model's local functions, which PyTorch's newer exporter uses for layers, and moves both branches of every `If` in
 * front of that node. The inputs of the `If` become its condition, the results of `then_branch` and the results of `else_branch`. Its
 * attributes become the names of the branches.
 *
 * @param opset - the opset version of the graph's nodes
 * @param maxNodes - the maximum number of nodes after inlining
 * @see the ONNX specification of FunctionProto and of If
 */
export function inlineFunctions(model: ModelProto, opset: number, maxNodes: number): FlatGraph {
  const key = (domain: string, name: string, overload: string) => JSON.stringify([domain === 'ai.onnx' ? '' : domain, name, overload])
  const functions = new Map(model.functions.map(f => [key(f.domain, f.name, f.overload), f]))
  const flat: FlatGraph = { nodes: [], initializers: [], branches: new Map() }
  let calls = 0
  const expand = (node: NodeProto, depth: number, branch?: string, caller?: string) => {
    const found = functions.get(key(node.domain, node.opType, node.overload))
    const add = (inlined: NodeProto) => {
      flat.nodes.push(inlined)
      if (branch !== undefined) flat.branches.set(inlined, branch)
    }
    if (depth === MAX_DEPTH && found !== undefined)
      throw new MalformedError(`function '${found.name}' calls itself, or nests calls more than ${MAX_DEPTH} deep`)
    if (depth === MAX_DEPTH && isBranching(node))
      throw new MalformedError(`node If '${node.name}' is nested more than ${MAX_DEPTH} branches deep`)
    if (found !== undefined) {
      const own = found.opsetImport.find(o => o.domain === '' || o.domain === 'ai.onnx')?.version ?? opset
      if (Number(own) !== opset) {
        throw new InvalidParametersError(
          `function '${found.name}' uses operator set ${own}, but the model uses ${opset}; convert them to the same version`
        )
      }
      for (const inner of bodyOf(found, node, `${found.name}_${calls++}/`)) expand(inner, depth + 1, branch, found.name)
    } else if (isBranching(node)) {
      const taken = ['then', 'else'].map(which => {
        const name = `${which}_${calls++}/`
        const { body, outputs } = branchOf(node, `${which}_branch`, name)
        // Each call would get its own copy of the weights.
        if (caller !== undefined && body.initializer.length > 0)
          throw new InvalidParametersError(`function '${caller}' has weights in a branch; make them its inputs`)
        flat.initializers.push(...body.initializer)
        for (const inner of body.node) expand(inner, depth + 1, name, caller)
        return { name, outputs }
      })
      const attribute = taken.map(({ name }, i) =>
        create(AttributeProtoSchema, { name: ['then', 'else'][i], type: attributeTypes.string, s: new TextEncoder().encode(name) })
      )
      add({ ...node, input: [node.input[0] ?? '', ...taken.flatMap(t => t.outputs)], attribute })
    } else add(node)
    if (flat.nodes.length > maxNodes || calls > maxNodes)
      throw new TooLargeError(`with its functions inlined it has more than ${maxNodes} nodes`)
  }
  for (const node of model.graph?.node ?? []) expand(node, 0)
  return flat
}

function isBranching(node: NodeProto): boolean {
  return node.opType === 'If' && (node.domain === '' || node.domain === 'ai.onnx')
}

/** Returns a branch with a prefix on the names of its own values, which makes them unique. */
function branchOf(node: NodeProto, name: string, prefix: string): { body: GraphProto; outputs: string[] } {
  const found = node.attribute.find(a => a.name === name)?.g
  if (found === undefined || found.output.length !== node.output.length)
    throw new MalformedError(`node If '${node.name}': its ${name} is not a graph with ${node.output.length} outputs`)
  if (found.sparseInitializer.length > 0) throw new InvalidParametersError(`node If '${node.name}': sparse initializers are not supported`)
  const own = new Set([...found.initializer.map(t => t.name), ...found.node.flatMap(n => n.output)])
  own.delete('')
  const body = renamed(found, prefix, value => (own.has(value) ? prefix + value : value))
  return { body, outputs: body.output.map(o => o.name) }
}

/** Renames the values in a graph and in its nested graphs. */
function renamed(graph: GraphProto, prefix: string, rename: (value: string) => string): GraphProto {
  return {
    ...graph,
    initializer: graph.initializer.map(t => ({ ...t, name: rename(t.name) })),
    output: graph.output.map(o => ({ ...o, name: rename(o.name) })),
    node: graph.node.map(node => renamedNode(node, prefix, rename))
  }
}

function renamedNode(node: NodeProto, prefix: string, rename: (value: string) => string): NodeProto {
  return {
    ...node,
    name: prefix + node.name,
    input: node.input.map(rename),
    output: node.output.map(rename),
    attribute: node.attribute.map(a => (a.g === undefined ? a : { ...a, g: renamed(a.g, prefix, rename) }))
  }
}

/** Returns the nodes for one call of a function. `prefix` makes the names of its internal values unique. */
function bodyOf(called: FunctionProto, caller: NodeProto, prefix: string): NodeProto[] {
  const names = new Map([['', '']])
  called.input.forEach((name, i) => {
    names.set(name, caller.input[i] ?? '')
  })
  const passed: NodeProto[] = []
  called.output.forEach((name, i) => {
    const output = caller.output[i] ?? ''
    if (output === '') return
    // The function returns one of its inputs unchanged.
    if (names.has(name))
      passed.push(create(NodeProtoSchema, { opType: 'Identity', name: output, input: [names.get(name)!], output: [output] }))
    else names.set(name, output)
  })
  const rename = (name: string) => names.get(name) ?? prefix + name
  const attribute = (a: AttributeProto): AttributeProto[] => {
    if (a.refAttrName === '') return [a]
    const given = [...caller.attribute, ...called.attributeProto].find(b => b.name === a.refAttrName)
    return given === undefined ? [] : [{ ...given, name: a.name }]
  }
  const body = called.node.map(node => renamedNode({ ...node, attribute: node.attribute.flatMap(attribute) }, prefix, rename))
  return [...body, ...passed]
}
