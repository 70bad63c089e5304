// Parses the XML files inside a workbook as streams.
import { TextDecoder } from 'node:util'
import type { ByteSource } from '../byte-source.ts'
import { type Member, memberChunks } from '../compression/zip.ts'
import { damageError } from '../damage.ts'

/** Names of elements and attributes come without their namespace prefix. */
export interface XmlHandlers {
  open(name: string, attribute: (name: string) => string | undefined): void
  close?(name: string): void
  text?(text: string): void
}

const localName = (name: string) => name.slice(name.indexOf(':') + 1)

/** Calls the handlers for a member, and yields after each chunk, so that the caller can pass on what they have collected. */
export async function* streamXml(archive: ByteSource, member: Member, { open, close, text }: XmlHandlers): AsyncGenerator<void> {
  const parser = new (await import('saxen')).Parser()
  parser.on('openTag', (element, attributes, decode) =>
    open(localName(element), name => {
      const all = attributes()
      const key = name in all ? name : Object.keys(all).find(key => localName(key) === name)
      return key && decode(all[key])
    })
  )
  if (close) parser.on('closeTag', element => close(localName(element)))
  if (text) {
    parser.on('text', (encoded, decode) => text(decode(encoded)))
    parser.on('cdata', text)
  }
  const decoder = new TextDecoder()
  try {
    for await (const chunk of memberChunks(archive, member)) {
      parser.write(decoder.decode(chunk, { stream: true }))
      yield
    }
    parser.end()
  } catch (error) {
    throw damageError(error, archive.displayName, 'workbook')
  }
}

/** Calls the handlers for a member, if the workbook has it. */
export async function readXml(archive: ByteSource, member: Member | undefined, handlers: XmlHandlers): Promise<void> {
  if (member) for await (const _ of streamXml(archive, member, handlers));
}
