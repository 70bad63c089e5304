// The parts of packages without type declarations that the formats use.
declare module 'unbzip2-stream' {
  export default function unbzip2(): NodeJS.ReadWriteStream
}

declare module 'saxen' {
  type Decode = (text: string) => string
  export class Parser {
    on(event: 'openTag', listener: (name: string, attributes: () => Record<string, string>, decode: Decode) => void): void
    on(event: 'closeTag' | 'cdata', listener: (text: string) => void): void
    on(event: 'text', listener: (text: string, decode: Decode) => void): void
    write(xml: string): void
    end(): void
  }
}
