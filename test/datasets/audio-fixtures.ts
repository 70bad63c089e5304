// Writes small WAV and FLAC files. test/interop/integrations/data/audio.test.ts reads those of real programs.

export function uint(value: number, bytes: number): Buffer {
  const buffer = Buffer.alloc(bytes)
  buffer.writeUIntLE(value, 0, bytes)
  return buffer
}

export function chunk(name: string, content: Uint8Array, { size = content.length, padded = true } = {}): Buffer {
  return Buffer.concat([Buffer.from(name), uint(size, 4), content, Buffer.alloc(padded ? content.length % 2 : 0)])
}

export function riff(...chunks: Buffer[]): Buffer {
  return chunk('RIFF', Buffer.concat([Buffer.from('WAVE'), ...chunks]), { padded: false })
}

export function formatChunk({ tag = 1, channels = 1, rate = 8000, bits = 16 } = {}): Buffer {
  const block = (channels * bits) / 8
  return chunk(
    'fmt ',
    Buffer.concat([uint(tag, 2), uint(channels, 2), uint(rate, 4), uint(rate * block, 4), uint(block, 2), uint(bits, 2)])
  )
}

export function pcm(samples: ArrayLike<number>): Buffer {
  return Buffer.from(Int16Array.from(samples).buffer)
}

/** @param samples - 16-bit integers */
export function wav(samples: ArrayLike<number>, rate = 8000): Buffer {
  return riff(formatChunk({ rate }), chunk('data', pcm(samples)))
}

export function tone(hertz: number, length: number, rate = 8000): number[] {
  return Array.from({ length }, (_, i) => Math.round(2 ** 14 * Math.sin((2 * Math.PI * hertz * i) / rate)))
}

export function id3(size: number): Buffer {
  return Buffer.concat([Buffer.from('ID3\x04\0\0\0\0'), Uint8Array.of(size >> 7, size & 127), Buffer.alloc(size, 0xff)])
}

function withCrc(bytes: Buffer, bits: number, polynomial: number): Buffer {
  let crc = 0
  for (const byte of bytes) {
    crc ^= byte << (bits - 8)
    for (let i = 0; i < 8; i++) crc = ((crc << 1) ^ (crc >> (bits - 1) ? polynomial : 0)) & (2 ** bits - 1)
  }
  return Buffer.concat([bytes, uint(crc, bits / 8).reverse()])
}

/** Returns the metadata and the frames of a FLAC file with one channel of 16 bits, which are stored verbatim. */
export function flacParts(samples: number[], { rate = 8000, block = 64, declared = samples.length } = {}): Buffer[] {
  const header = Buffer.alloc(42)
  header.write('fLaC\0\0\0\x22', 'latin1')
  for (const at of [8, 10]) header.writeUInt16BE(block, at)
  header.writeUInt32BE(rate * 2 ** 12 + (15 << 4), 18)
  header.writeUInt32BE(declared, 22)
  // The picture contains what looks like the start of a frame.
  const picture = Buffer.from([0x86, 0, 0, 4, 0xff, 0xf8, 0x70, 0x08])
  const frames = Array.from({ length: Math.ceil(samples.length / block) }, (_, i) => {
    const own = samples.slice(i * block, (i + 1) * block)
    const start = Buffer.concat([
      Buffer.from([0xff, 0xf8, 0x70, 0x08]),
      Buffer.from(String.fromCodePoint(i)),
      uint(own.length - 1, 2).reverse()
    ])
    return withCrc(Buffer.concat([withCrc(start, 8, 0x07), Buffer.of(2), pcm(own).swap16()]), 16, 0x8005)
  })
  return [Buffer.concat([header, picture]), ...frames]
}

export function flac(...parameters: Parameters<typeof flacParts>): Buffer {
  return Buffer.concat(flacParts(...parameters))
}
