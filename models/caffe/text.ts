import { editDistance } from '../../common/index.ts'
import { Message, type Scalar } from './message.ts'
import { type Field, type MessageType, messageType } from './schema.ts'
import { describeToken, type Token, Tokens } from './tokens.ts'

/** The maximum nesting depth of messages. Caffe's own messages need five levels. */
const MAX_DEPTH = 32

/**
 * Parses a message in protobuf text format.
 *
 * @param type - the name of a message in the schema, such as `NetParameter`
 * @param file - the name of the text in error messages
 * @throws MalformedError in the form `file:line:column: …` for the first problem, such as an unknown field or enum value, a value of the
 * wrong type, a duplicate field or unbalanced braces
 * @throws TooLargeError
 */
export function parseText(text: string, type: string, file: string): Message {
  const tokens = new Tokens(text.startsWith('\ufeff') ? text.slice(1) : text, file)
  const message = new Message(messageType(type), tokens.source)
  readFields(tokens, message, undefined, 0)
  return message
}

function readFields(t: Tokens, into: Message, close: string | undefined, depth: number): void {
  const open = into.offset
  for (;;) {
    if (close !== undefined && t.accept(close)) return
    if (t.next.kind === 'end') {
      if (close === undefined) return
      t.fail(`the file ends before the '${close}' that closes this ${into.type.name}`, open)
    }
    if (t.next.kind !== 'name') t.fail(`expected a field of ${into.type.name}, not ${describeToken(t.next)}`)
    readField(t, into, depth)
    if (!t.accept(',')) t.accept(';')
  }
}

function readField(t: Tokens, into: Message, depth: number): void {
  const name = t.take()
  const field = into.type.fields.get(name.text) ?? t.fail(unknownField(into, name.text), name.offset)
  const colon = t.accept(':')
  const isMessage = typeof field.type === 'object' && field.type.kind === 'message'
  if (!colon && !isMessage) t.fail(`a ':' must follow '${field.name}', not ${describeToken(t.next)}`)
  if (field.repeated && colon && t.accept('[')) {
    if (t.accept(']')) return
    do add(t, into, field, name, readValue(t, field, depth))
    while (t.accept(','))
    if (!t.accept(']')) t.fail(`',' or ']' must follow in the list of '${field.name}', not ${describeToken(t.next)}`)
    return
  }
  add(t, into, field, name, readValue(t, field, depth))
}

function add(t: Tokens, into: Message, field: Field, name: Token, value: Scalar | Message): void {
  const values = into.values.get(field.name) as Scalar[] | undefined
  if (values === undefined) {
    into.values.set(field.name, [value] as Scalar[])
    into.offsets.set(field.name, name.offset)
  } else if (field.repeated) values.push(value as Scalar)
  else t.fail(`'${field.name}' is given twice`, name.offset)
}

function readValue(t: Tokens, field: Field, depth: number): Scalar | Message {
  const { type } = field
  if (typeof type === 'object') return type.kind === 'enum' ? readEnum(t, field) : readMessage(t, field, type, depth)
  if (type === 'string') return readString(t, field)
  if (type === 'bool') return readBool(t, field)
  return readNumber(t, field, type === 'int')
}

function readMessage(t: Tokens, field: Field, type: MessageType, depth: number): Message {
  const open = t.next
  const close = open.kind === 'symbol' ? { '{': '}', '<': '>' }[open.text] : undefined
  if (close === undefined) t.fail(`'{' must follow '${field.name}', not ${describeToken(open)}`)
  if (depth >= MAX_DEPTH) t.fail(`messages may be nested at most ${MAX_DEPTH} deep`)
  t.take()
  const message = new Message(type, t.source, open.offset)
  readFields(t, message, close, depth + 1)
  return message
}

function readString(t: Tokens, field: Field): string {
  if (t.next.kind !== 'string') t.fail(`'${field.name}' takes a string in quotes, not ${describeToken(t.next)}`)
  let value = ''
  while (t.next.kind === 'string') value += t.take().text
  return value
}

const bools: Record<string, boolean> = { true: true, t: true, True: true, '1': true, false: false, f: false, False: false, '0': false }

function readBool(t: Tokens, field: Field): boolean {
  const token = t.next
  if ((token.kind !== 'name' && token.kind !== 'number') || !Object.hasOwn(bools, token.text)) {
    t.fail(`'${field.name}' takes true or false, not ${describeToken(token)}`)
  }
  return bools[t.take().text]
}

function readNumber(t: Tokens, field: Field, integer: boolean): number {
  const start = t.next
  const negative = t.accept('-')
  const token = t.next
  const value = integer ? integerOf(token) : floatOf(token)
  if (value === undefined) {
    t.fail(
      `'${field.name}' takes ${integer ? 'a whole number' : 'a number'}, not ${negative ? "'-' and " : ''}${describeToken(token)}`,
      start.offset
    )
  }
  t.take()
  return negative ? -value : value
}

function integerOf({ kind, text }: Token): number | undefined {
  if (kind !== 'number') return undefined
  const value = /^0[xX][0-9A-Fa-f]+$/.test(text) ? Number(text) : /^0[0-7]+$/.test(text) ? Number.parseInt(text, 8) : decimal(text)
  return Number.isSafeInteger(value) ? value : undefined
}

function decimal(text: string): number {
  return /^(0|[1-9][0-9]*)$/.test(text) ? Number(text) : Number.NaN
}

function floatOf({ kind, text }: Token): number | undefined {
  if (kind === 'name') return /^inf(inity)?f?$/i.test(text) ? Number.POSITIVE_INFINITY : /^nanf?$/i.test(text) ? Number.NaN : undefined
  if (kind !== 'number' || !/^([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?[fF]?$/.test(text)) return undefined
  return Number(text.replace(/[fF]$/, ''))
}

function readEnum(t: Tokens, field: Field): string {
  const type = field.type as Extract<Field['type'], { kind: 'enum' }>
  const start = t.next
  const negative = t.accept('-')
  const token = t.next
  const value = token.kind === 'number' ? type.names.get((negative ? -1 : 1) * (integerOf(token) ?? Number.NaN)) : token.text
  if (value === undefined || !type.numbers.has(value) || (token.kind !== 'name' && token.kind !== 'number')) {
    const names = [...type.numbers.keys()]
    const some = names.slice(0, 8).join(', ') + (names.length > 8 ? ', …' : '')
    t.fail(`'${field.name}' takes one of ${some}, not ${describeToken(token)}`, start.offset)
  }
  t.take()
  return value
}

/** Returns the error message for a layer in the oldest format (V0), of which only the name and the type are parsed. */
export function oldestFormat(layer: Message): string {
  const [name, type] = [layer.string('name'), layer.string('type')]
  return `layer '${name}' of type '${type}' is in the oldest format (V0); rewrite it in the current 'layer' format`
}

function unknownField(message: Message, name: string): string {
  const { type } = message
  if (type.name === 'V0LayerParameter') return oldestFormat(message)
  const distanceTo = (known: string) => distance(known, name)
  const [near] = [...type.fields.keys()].sort((a, b) => distanceTo(a) - distanceTo(b))
  const hint = near === undefined || distanceTo(near) > 2 ? '; remove it' : `; did you mean '${near}'?`
  return `${type.name} has no field '${name.slice(0, 60)}'${hint}`
}

/** Returns the edit distance between two names, or 3 if their lengths alone show that it is more than 2. */
function distance(a: string, b: string): number {
  return Math.abs(a.length - b.length) > 2 ? 3 : editDistance(a, b)
}
