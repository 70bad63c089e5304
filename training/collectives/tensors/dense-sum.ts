import { type Codec, codecNamed } from '../../compression/codecs.ts'
import { type Algorithm, hierarchical, ring } from '../schedules.ts'
import type { Links } from './links.ts'
import { type CodedPiece, PackedSum, type Scratch } from './packed-sum.ts'
import { type NativeSum, type NodeSums, piecesOf, shortCodecOf } from './pieces.ts'

/** A tensor that is summed as a whole, with its index in the layout and the codec in which it travels. */
export interface DenseTensor {
  index: number
  offset: number
  size: number
  codec: Codec
}

/** All ranks must make the same calls, one at a time. `step` varies the seed of stochastic rounding. */
export type PlannedSum = (id: string, step: number) => Promise<unknown>

export interface DenseSum {
  /** The most ranks whose gradients cross a link as one. */
  readonly ranksPerLink: number
  plan(tensors: readonly DenseTensor[]): PlannedSum
}

export interface FlatSumInit {
  /** The `gradients` arena. */
  array: Float32Array
  links: Links
  algorithm: Algorithm
  native: NativeSum | undefined
  scratch?: Scratch
}

/** Sums in the native layer what that can sum, and the rest over the channels. */
export function flatSum({ array, links, algorithm, native, scratch }: FlatSumInit): DenseSum {
  const packed = new PackedSum(array, links, algorithm, scratch)
  const isNative = (piece: CodedPiece) => piece.codec.name === 'none' || (shortCodecOf(piece) !== undefined && native?.sums16Bits)
  return {
    ranksPerLink: 1,
    plan(tensors) {
      const pieces = tensors.flatMap(tensor =>
        piecesOf(tensor, tensor.index, links.world).map(piece => ({ ...piece, codec: tensor.codec }))
      )
      const nativePieces = pieces.filter(isNative)
      const otherPieces = pieces.filter(piece => !isNative(piece))
      return (id, step) => {
        const nativeSum = nativePieces.length > 0 ? native?.(nativePieces) : undefined
        const rest = nativeSum === undefined ? pieces : otherPieces
        return Promise.all([nativeSum, rest.length > 0 && packed.run(id, rest, step)])
      }
    }
  }
}

/** Sums each node's gradients in float32. The nodes' first ranks sum the results through the codecs, and hand the total to the others. */
export function sumByNode(array: Float32Array, links: Links, { nodes, ...native }: NodeSums): DenseSum {
  const node = nodes.find(ranks => ranks.includes(links.rank))!
  const leaders = nodes.map(ranks => ranks[0]!)
  const isLeader = node[0] === links.rank
  const inside = flatSum({ array, links: links.among(node, '/node'), algorithm: hierarchical(node.map(() => '')), native: native.inside })
  const across = isLeader ? flatSum({ array, links: links.among(leaders, '/leaders'), algorithm: ring, native: native.across }) : undefined
  return {
    ranksPerLink: Math.max(...nodes.map(ranks => ranks.length)),
    plan(tensors) {
      const sumAcross = across?.plan(tensors)
      if (node.length === 1) return sumAcross!
      const sumInside = inside.plan(tensors.map(tensor => ({ ...tensor, codec: codecNamed('none') })))
      const whole = tensors.flatMap(tensor => piecesOf(tensor, 0, 1))
      const broadcastOverChannels: PlannedSum = (id, step) => {
        // Adding -0 changes no value.
        if (!isLeader) for (const { start, end } of whole) array.fill(-0, start, end)
        return sumInside(`${id}.total`, step)
      }
      return async (id, step) => {
        await sumInside(id, step)
        links.signal.throwIfAborted()
        await sumAcross?.(id, step)
        links.signal.throwIfAborted()
        await (native.broadcast?.(whole) ?? broadcastOverChannels(id, step))
      }
    }
  }
}
