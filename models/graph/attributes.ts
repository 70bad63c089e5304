import { MalformedError } from '../../common/index.ts'
import { floats, int64s } from './tensors.ts'
import type { Attribute, GraphNode, Tensor } from './types.ts'

/** Formats a node for error messages: its operator, followed by its name or first output. */
export function describe(node: GraphNode): string {
  const name = node.name !== '' ? node.name : (node.outputs.find(o => o !== '') ?? '')
  return `${node.domain === '' ? '' : `${node.domain}.`}${node.op} '${name}'`
}

function invalidAttribute(node: GraphNode, name: string, what: string): never {
  throw new MalformedError(`node ${describe(node)}: attribute '${name}' must be ${what}`)
}

export function has(node: GraphNode, name: string): boolean {
  return node.attributes[name] !== undefined
}

export function intAttribute(node: GraphNode, name: string, fallback: number): number {
  const a = node.attributes[name]
  if (a === undefined) return fallback
  return typeof a === 'number' ? a : invalidAttribute(node, name, 'an integer')
}

export function intsAttribute(node: GraphNode, name: string): number[] | undefined
export function intsAttribute(node: GraphNode, name: string, fallback: number[]): number[]
export function intsAttribute(node: GraphNode, name: string, fallback?: number[]): number[] | undefined {
  const a = node.attributes[name]
  if (a === undefined) return fallback
  return Array.isArray(a) && a.every(x => typeof x === 'number') ? (a as number[]) : invalidAttribute(node, name, 'a list of integers')
}

export function floatAttribute(node: GraphNode, name: string, fallback: number): number {
  const a = node.attributes[name]
  if (a === undefined) return fallback
  return typeof a === 'object' && 'float' in a ? a.float : invalidAttribute(node, name, 'a float')
}

export function stringAttribute(node: GraphNode, name: string, fallback: string): string {
  const a = node.attributes[name]
  if (a === undefined) return fallback
  return typeof a === 'string' ? a : invalidAttribute(node, name, 'a string')
}

export function tensorAttribute(node: GraphNode, name: string): Tensor | undefined {
  const a = node.attributes[name]
  if (a === undefined) return undefined
  return typeof a === 'object' && 'tensor' in a ? a.tensor : invalidAttribute(node, name, 'a tensor')
}

/** Wraps a number as a float attribute. A plain number is an integer attribute. */
export function float(value: number): Attribute {
  return { float: value }
}

/** Returns the tensor of a Constant node, whichever attribute holds it, or undefined if that attribute is not supported. */
export function constantOf(node: GraphNode): Tensor | undefined {
  const [[name, value]] = Object.entries(node.attributes).concat([['', 0]])
  if (typeof value === 'object' && !Array.isArray(value)) {
    if ('tensor' in value) return value.tensor
    if ('float' in value) return floats([value.float], [])
    if ('floats' in value) return floats(value.floats)
  }
  if (name === 'value_int') return int64s([value as number], [])
  if (name === 'value_ints') return int64s(value as number[])
  return undefined
}
