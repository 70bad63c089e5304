// runs long
import * as fc from 'fast-check'
import sharp from 'sharp'
import t from 'tap'
import { createRng, MalformedError } from '../../common/index.ts'
import { imageEncoding } from '../../datasets/encodings/image.ts'
import { integersOf, parsePickle } from '../../datasets/formats/pickle.ts'
import type { Field } from '../../datasets/formats/types.ts'
import { decodeBmp } from '../../datasets/images/bmp.ts'
import { contactSheet, toPixels } from '../../datasets/images/contact-sheet.ts'
import { decodeImage } from '../../datasets/images/decode.ts'
import { readJpegHeader } from '../../datasets/images/jpeg.ts'
import { decodeNetpbm } from '../../datasets/images/netpbm.ts'
import { decodeSmallPng, readPng } from '../../datasets/images/png.ts'
import { UriOptions } from '../../datasets/options.ts'
import { FILTER_UNIT, type Filter, referenceResample, resample } from '../../native/image.ts'
import { testSeed } from '../seed.ts'
import { bmp, drawImage, floatTiff, pickledBatch, planEncoding } from './image-fixtures.ts'

const seed = testSeed()
t.comment('seed', seed)

const range = (n: number) => Array.from({ length: n }, (_, i) => i)
const png = (...args: Parameters<typeof drawImage>) =>
  drawImage(...args)
    .png()
    .toBuffer()
const arrayField = (shape: number[], more: Partial<Field> = {}): Field => ({ name: 'x', type: 'array', elements: 'uint8', shape, ...more })
/** Plans the encoding of one greyscale array whose values count from 1. */
const counting = (height: number, width: number, query: string) =>
  planEncoding([{ data: Uint8Array.from(range(height * width), i => i + 1), shape: [height, width] }], query, arrayField([height, width]))
const samplesOf = ({ data, shape }: { data: ArrayLike<number>; shape: number[] }) =>
  range(shape[0]!).map(i => Array.from(data).slice((i * data.length) / shape[0]!, ((i + 1) * data.length) / shape[0]!))

t.test('without options, greyscale is byte / 256 and colour is (byte − mean) / 32', async t => {
  const grey = await planEncoding([await png(1, 2, 1, i => 64 * (i + 1))])
  t.same(await grey.encode(), { data: Float32Array.of(0.25, 0.5), shape: [1, 1, 1, 2], bad: [] })
  const colour = await planEncoding([await png(1, 1, 3, c => 10 + c), await png(1, 1, 1, () => 74)])
  t.strictSame(imageEncoding.tensors(colour.settings, 'x').scaling, { mean: [42, 42.5, 43], scale: 1 / 32 })
  t.strictSame(samplesOf(await colour.encode())[1], [1, 31.5 / 32, 31 / 32], 'a grey image among colour images gets three channels')
  t.strictSame([grey.notes, colour.notes], [[], []])
})

t.test('images of differing sizes are resized and cropped to a square, with a note', async t => {
  const images = [await png(6, 18, 1, i => (i % 18 >= 5 && i % 18 < 13 ? 128 : 0)), await png(9, 6, 1, () => 128)]
  const { notes, encode } = await planEncoding(images)
  t.match(notes, [/the 2 images that were sampled differ in size, so every image is resized and cropped to 6×6/])
  t.same(await encode(), { data: new Float32Array(72).fill(0.5), shape: [2, 1, 6, 6], bad: [] })
  t.match(await planEncoding(images, 'resize=4'), { settings: { height: 4, width: 4 }, notes: { length: 0 } })
})

t.test('arrays are read in either layout and channel order', async t => {
  const values = async (data: number[], shape: number[], query: string, more?: Partial<Field>) => {
    const { encode } = await planEncoding([{ data: Uint8Array.from(data), shape }], `normalize=none&${query}`, arrayField(shape, more))
    return [...(await encode()).data]
  }
  t.strictSame(await values([1, 2, 3, 4, 5, 6], [1, 2, 3], 'pixels=hwc'), [1, 4, 2, 5, 3, 6])
  t.strictSame(await values([1, 2, 3, 4, 5, 6], [3, 1, 2], 'bgr=1', { pixels: 'chw' }), [5, 6, 3, 4, 1, 2])
  t.strictSame(await values([1, 2, 3, 4, 5, 6], [3, 1, 2], '', { pixels: 'chw', bgr: true }), [1, 2, 3, 4, 5, 6])
  t.strictSame(await values([1, 2, 3], [1, 1, 3], 'bgr=0', { pixels: 'hwc', bgr: true }), [3, 2, 1])
  t.strictSame(await values([1, 2, 3, 4, 5], [5, 1, 1], '', { pixels: 'chw' }), [1, 2, 3, 4, 5])
  await t.rejects(values(range(27), [3, 3, 3], ''), { exitCode: 2, message: /channels may come first or last; add the option pixels=chw/ })
  const accepts = (query: string, more?: Partial<Field>) =>
    imageEncoding.accepts([arrayField([8, 8, 3], more)], new UriOptions(new URLSearchParams(query)))
  t.strictSame([accepts(''), accepts('flip'), accepts('pixels=none')], [false, true, false], 'unmarked bytes need an image option')
  const floats = { elements: 'float', pixels: 'hwc' } as const
  t.strictSame([accepts('', floats), accepts('flip', floats)], [false, true], 'floats keep their values without an image option')
})

t.test('random transforms depend only on the seed, the epoch and the sample id', async t => {
  for (const query of ['augment=cifar', 'random-resized-crop', 'jitter=0.4']) {
    const { encode } = await counting(12, 12, query)
    const batch = samplesOf(await encode({ seed, epoch: 3 }, range(8)))
    t.strictSame(samplesOf(await encode({ seed, epoch: 3 }, [6, 2])), [batch[6], batch[2]], query)
    t.ok(new Set(batch.map(String)).size > 2)
    t.notSame(samplesOf(await encode({ seed, epoch: 4 }, range(8))), batch)
    t.notSame(samplesOf(await encode({ seed: seed + 1, epoch: 3 }, range(8))), batch)
    t.same((await encode()).data, (await (await counting(12, 12, 'flip=0')).encode()).data, 'evaluation is not augmented')
  }
})

t.test('a padded random crop with a flip takes every position, and pads with black', async t => {
  const { encode } = await counting(2, 2, 'random-crop=1&flip&normalize=none')
  const found = new Set(samplesOf(await encode({ seed: 1, epoch: 0 }, range(300))).map(sample => sample.join('')))
  const crops = ['0001', '0012', '0020', '0103', '1234', '2040', '0300', '3400', '4000']
  t.strictSame([...found].sort(), crops.flatMap(([a, b, c, d]) => [`${a}${b}${c}${d}`, `${b}${a}${d}${c}`]).sort())
})

t.test('a random resized crop has an area and an aspect ratio in the allowed ranges', async t => {
  // The first channel is the row and the second is the column, so the corners of a crop show its box.
  const data = Uint8Array.from(range(3e4), i => [Math.floor(i / 300), Math.floor(i / 3) % 100, 0][i % 3]!)
  const field = arrayField([100, 100, 3])
  const { encode } = await planEncoding([{ data, shape: [100, 100, 3] }], 'random-resized-crop=0.25&size=2&normalize=none', field)
  // Each of the two output pixels averages about one half of the box, which puts them 0.405 of its length apart.
  const boxes = samplesOf(await encode({ seed: 1, epoch: 0 }, range(300))).map(s => [s[2]! - s[0]!, s[5]! - s[4]!].map(d => d / 0.405))
  const [areas, aspects] = [boxes.map(([h, w]) => (h! * w!) / 1e4), boxes.map(([h, w]) => w! / h!)]
  t.ok(Math.min(...areas) > 0.22 && Math.min(...areas) < 0.3 && Math.max(...areas) > 0.85, `areas from ${Math.min(...areas)}`)
  t.ok(Math.min(...aspects) > 0.68 && Math.min(...aspects) < 0.8 && Math.max(...aspects) > 1.25 && Math.max(...aspects) < 1.45)
})

t.test('presets expand to readable settings, and options override their parts', async t => {
  const image = [await png(5, 5, 3, i => i)]
  t.strictSame((await planEncoding(image, 'augment=imagenet')).settings, {
    ...{ field: 'image', exif: true, channels: 3, height: 224, width: 224, resize: { shorterSide: 256 }, bgr: false },
    ...{ mean: [123.675, 116.28, 103.53], std: [58.395, 57.12, 57.375], augment: { resizedCrop: { minArea: 0.08 }, flip: true } }
  })
  t.strictSame((await planEncoding(image, 'augment=cifar&flip=0&random-crop=2')).settings.augment, { crop: { padding: 2 } })
  for (const [query, message] of Object.entries({
    'size=0': /'size' .* must be N or HEIGHTxWIDTH/,
    'size=8&crop=4': /size both resizes and crops/,
    'height=8': /both height and width/,
    'mean=128': /'mean' .* where 1 stands for white/,
    'channels=1&normalize=imagenet': /1 channel\(s\), but the mean has 3 values/,
    'jitter=1,1,1,1': /hue up to 0\.5/,
    'random-crop&random-resized-crop': /either random-crop or random-resized-crop/
  })) {
    await t.rejects(planEncoding(image, query), { exitCode: 2, message }, query)
  }
})

t.test('values with more than 8 bits keep their precision, on a range that is reported', async t => {
  const deep = await sharp(Uint16Array.of(1, 2, 4095), { raw: { width: 3, height: 1, channels: 1 } })
    .toColourspace('grey16')
    .png()
    .toBuffer()
  const twelve = await planEncoding([deep], 'normalize=unit')
  t.match(twelve.notes, [/0 is read as black and 4095 as white/])
  t.strictSame(
    Array.from((await twelve.encode()).data, x => Math.round(x * 4095)),
    [1, 2, 4095]
  )
  t.strictSame([...(await (await planEncoding([deep], 'normalize=none&range=1,256')).encode()).data], [0, 1, 4094])
  const floats = await planEncoding([floatTiff([-2, 0, 2], 3), floatTiff([0, Number.NaN, 0], 3)], 'normalize=unit')
  t.match(await floats.encode(), { data: Float32Array.of(0, 0.5, 1, 0, 0, 0), bad: [{ index: 1, reason: /the value NaN/ }] })
})

t.test('checking and encoding find the same bad records, and harmless defects are read', async t => {
  const rng = createRng(1)
  const noise = () => drawImage(32, 32, 3, () => rng.int(256))
  const [jpeg, whole] = [await noise().jpeg().toBuffer(), await noise().png().toBuffer()]
  const tables = jpeg.indexOf(Buffer.of(0xff, 0xdb))
  const padded = Buffer.concat([jpeg.subarray(0, tables), Buffer.of(1, 2, 3), jpeg.subarray(tables), Buffer.from('trailer')])
  const values = [jpeg, jpeg.subarray(0, -200), padded, whole.subarray(0, -200), new Uint8Array(0), Buffer.from('<html>'), null, whole]
  const { check, encode } = await planEncoding(values)
  const { bad, ...batch } = await encode()
  t.strictSame(
    bad.map(({ index }) => index),
    [1, 3, 4, 5, 6]
  )
  t.strictSame(
    (await check()).map(({ index }) => index),
    [1, 3, 4, 5, 6]
  )
  t.match(bad[2], { reason: 'it is empty' })
  t.ok(samplesOf(batch)[1]!.every(value => value === 0))
  await t.rejects(planEncoding([Buffer.from('x')]), { exitCode: 2, message: /none of the 1 images .* record 0 cannot be decoded/ })
})

t.test('the EXIF orientation is applied unless exif=0', async t => {
  const file = await drawImage(8, 16, 3, () => 9)
    .withMetadata({ orientation: 6 })
    .jpeg()
    .toBuffer()
  t.match((await planEncoding([file])).settings, { height: 16, width: 8 })
  t.match((await planEncoding([file], 'exif=0')).settings, { height: 8, width: 16 })
})

t.test('the small PNG decoder gives the pixels that were encoded', async t => {
  const side = fc.integer({ min: 1, max: 20 })
  const property = fc.property(side, side, fc.constantFrom(1, 2, 3, 4), fc.nat(), async (height, width, channels, noise) => {
    const rng = createRng(noise)
    const values = range(height * width * channels).map(i => (3 * i + rng.int(1 + (noise % 60))) % 256)
    const file = await drawImage(height, width, channels, i => values[i]!)
      .png({ adaptiveFiltering: true })
      .toBuffer()
    const opaque = channels % 2 === 0 ? values.filter((_, i) => i % channels < channels - 1) : values
    return decodeSmallPng(readPng(file)!)?.data.join() === opaque.join()
  })
  await t.resolves(fc.assert(property, { seed, numRuns: 40 }))
})

t.test('BMP and Netpbm variants are read', async t => {
  const read = async (file: Uint8Array) => [...(await decodeImage(file, { exif: true })).data]
  const greys = [0, 0, 0, 0, 10, 10, 10, 0, 20, 20, 20, 0]
  t.strictSame(await read(bmp({ width: 1, height: -2, bits: 24 }, [], [1, 2, 3, 0, 4, 5, 6, 0])), [3, 2, 1, 6, 5, 4], 'top to bottom')
  t.strictSame(
    await read(bmp({ width: 1, height: 1, bits: 16, compression: 3 }, [0, 248, 0, 0, 224, 7, 0, 0, 31, 0, 0, 0], [224, 7])),
    [0, 255, 0]
  )
  const runs = [3, 1, 0, 0, 0, 3, 2, 0, 1, 0, 0, 1]
  t.strictSame(await read(bmp({ width: 3, height: 2, bits: 8, compression: 1 }, greys, runs)), [20, 0, 10, 10, 10, 10], 'RLE8')
  t.strictSame(await read(bmp({ width: 3, height: 1, bits: 4, compression: 2 }, greys, [3, 0x12, 0, 1])), [10, 20, 10], 'RLE4')
  t.strictSame(await read(Buffer.from('P2 # a comment\n2 1\n15\n0 15')), [0, 255])
  t.strictSame(await read(Buffer.from('P1\n3 1\n101')), [0, 255, 0])
  t.strictSame(await read(Buffer.from('P3\n1 1\n255\n1 2 3\n')), [1, 2, 3])
  await t.rejects(read(Buffer.from('P5\n9 9\n255\nabc')), { message: 'is a truncated Netpbm file' })
  await t.rejects(read(Buffer.from('P5\n99999 99999\n255\nabc')), { message: /must have from 1 to 268435456 pixels/ })
})

t.test('a damaged file is parsed or rejected, and never crashes a parser', async t => {
  const parsers: [Buffer, (file: Buffer) => unknown][] = [
    [
      await drawImage(8, 8, 3, i => i)
        .withExif({})
        .jpeg()
        .toBuffer(),
      readJpegHeader
    ],
    [await png(4, 4, 3, i => i), file => [readPng(file)].map(chunks => chunks && decodeSmallPng(chunks))],
    [bmp({ width: 2, height: 2, bits: 24 }, [], range(16)), decodeBmp],
    [bmp({ width: 3, height: 2, bits: 8, compression: 1 }, range(12), [3, 1, 0, 0, 0, 3, 2, 0, 1, 0]), decodeBmp],
    [Buffer.from('P6\n2 1\n255\nabcdef'), decodeNetpbm],
    [
      pickledBatch(Uint8Array.of(1, 2), [3, 4]),
      file => [parsePickle(file, 'file')].map(v => v instanceof Map && [...v.values()].map(integersOf))
    ]
  ]
  for (const [sound, parse] of parsers) {
    const edits = fc.array(fc.tuple(fc.nat(sound.length - 1), fc.nat(255)), { maxLength: 3 })
    const property = fc.property(edits, fc.option(fc.nat(sound.length), { freq: 2 }), (changes, length) => {
      const file = Buffer.from(sound)
      for (const [at, byte] of changes) file[at] = byte
      try {
        parse(file.subarray(0, length ?? undefined))
      } catch (error) {
        if (!(error instanceof MalformedError)) throw error
      }
    })
    await t.resolves(fc.assert(property, { seed, numRuns: 150 }))
  }
})

t.test('a pickle that would run a command is only described', async t => {
  const pickle = Buffer.from('\x80\x02cos\nsystem\nU\x04exit\x85R.', 'latin1')
  t.match(parsePickle(pickle, 'file'), { name: 'os.system', args: [Buffer.from('exit')] })
})

t.test('the addon and the fallback resample to the same bytes', async t => {
  const rng = createRng(seed)
  const filter = (size: number, outputs: number): Filter => {
    const starts = Uint32Array.from(range(outputs), () => rng.int(size))
    const counts = starts.map(start => rng.int(Math.min(2, size - start) + 1))
    const firsts = Array.from(counts, count => (count === 2 ? rng.int(FILTER_UNIT) : FILTER_UNIT))
    return { starts, counts, weights: Uint16Array.from(firsts.flatMap(first => [first, FILTER_UNIT - first])) }
  }
  for (const channels of [1, 3, 4]) {
    const image = { data: Uint8Array.from(range(20 * 37 * channels), () => rng.int(256)), height: 20, width: 37, channels }
    const [rows, columns] = [filter(20, 31), filter(37, 45)]
    t.equal(resample(image, rows, columns).data.join(), referenceResample(image, rows, columns).data.join())
  }
})

t.test('a tensor is turned back into pixels, and a contact sheet shows them with any caption', async t => {
  const { settings, encode } = await planEncoding([await png(1, 2, 3, i => 40 * i)], 'normalize=imagenet&bgr=1')
  const preprocessing = { inputs: [{ encoding: 'image', name: 'data', fields: [], settings }], label: { fields: [], settings: null } }
  const pixels = toPixels(await encode(), 0, { preprocessing })
  t.strictSame([...pixels.data], [0, 40, 80, 120, 160, 200])
  const sheet = await contactSheet(['</text><a & "b"', '猫\u0000'].map(caption => ({ pixels, caption })))
  t.strictSame([...(await sharp(sheet).extract({ left: 100, top: 20, width: 1, height: 1 }).raw().toBuffer())], [120, 160, 200])
})
