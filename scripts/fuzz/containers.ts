// The files of each record format that the fuzzer mutates.
import { gzipSync } from 'node:zlib'
import * as write from '../../test/datasets/containers/write.ts'
import { npy } from '../../test/datasets/fixtures.ts'

type Files = Record<string, Uint8Array>

const ids = [0, 1, 2, 3]
const array = (i: number) => npy([3], Float32Array.of(i, 1, 2))

export function tarSeeds(png: Uint8Array): Files {
  const key = (i: number) => `${'long'.repeat(30 * (i % 2))}${i}`
  const images = ids.flatMap((i): write.Member[] => [
    [`${key(i)}.png`, png],
    [`${key(i)}.cls`, String(i % 2)]
  ])
  const arrays = ids.flatMap((i): write.Member[] => [
    [`${key(i)}.npy`, array(i)],
    [`${key(i)}.json`, JSON.stringify({ label: i % 2, size: { height: 3 } })]
  ])
  return {
    'images.tar': write.tar(images),
    'dotted.tar': write.tar(images.map(([path, content]) => [`img.${path}`, content])),
    'arrays.tar': write.tar(arrays, 'gnu'),
    'packed.tar.gz': gzipSync(write.tar(images)),
    'folders.tar': write.tar(ids.map(i => [`pets/${i % 2 ? 'cat' : 'dog'}/${i}.png`, png]))
  }
}

export function tfrecordSeeds(png: Uint8Array): Files {
  const file = (features: Parameters<typeof write.example>[0]) =>
    write.tfrecord(ids.map(i => write.example({ ...features, label: [i % 2] })))
  return {
    'images.tfrecord': file({ image: png }),
    'raw.tfrecord': file({ image_raw: new Uint8Array(4), height: [2], width: [2] }),
    'lists.tfrecord.gz': gzipSync(file({ features: Float32Array.of(1, 2), tokens: [1, 300] }))
  }
}

export function sequenceFileSeeds(png: Uint8Array): Files {
  const arrays = ids.map((i): [Buffer, Uint8Array] => [write.int(i % 2), array(i)])
  const compressed = (Object.keys(write.CODECS) as (keyof typeof write.CODECS)[]).map((codec, i) => [
    `${codec}.seq`,
    write.sequenceFile('IntWritable', arrays, { codec, block: i === 1 ? undefined : 2 })
  ])
  return {
    ...Object.fromEntries(compressed),
    'pairs.seq': write.sequenceFile(
      'BytesWritable',
      ids.map(i => [write.javaPair(`${i}.png`, String(i % 2)), png])
    ),
    'datums.seq': write.sequenceFile(
      'Text',
      ids.map(i => [write.text(`${i}`), write.datum([1, 2, 2], new Uint8Array(4), i % 2)])
    )
  }
}
