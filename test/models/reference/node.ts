import type { GraphNode } from '../../../models/graph/types.ts'
import type { Ref } from './tensor.ts'

/** The argument of a reference operator. It reads the node directly and deliberately avoids the code under test. */
export interface Call {
  node: GraphNode
  /** The inputs. An omitted one is undefined. */
  x: (Ref | undefined)[]
  int(name: string, fallback: number): number
  ints(name: string, fallback: number[]): number[]
  float(name: string, fallback: number): number
  text(name: string, fallback: string): string
  /** Whether the i-th input is of an integer type. */
  isInteger(i: number): boolean
}

/** Computes all outputs of a node. */
export type Operator = (c: Call) => Ref[]
