// Generates the API reference: one page for each entry of `exports` in package.json. TypeDoc reads the types and comments. Its Markdown theme
// gives every parameter and inherited member a section, which makes the pages five times as long, so this file formats them.
import { join } from 'node:path'
import {
  Application,
  type Comment,
  type CommentDisplayPart,
  type DeclarationReflection,
  ReflectionKind,
  type SignatureReflection,
  TSConfigReader,
  type TypeParameterReflection
} from 'typedoc'
import { type Declarations, optionsFor, withKindsInHelp } from '../common/options/index.ts'
import { wrap } from '../common/text/index.ts'
import { inferenceOptions, trainOptions } from '../library/run-options.ts'
import { packageEntries } from './entries.ts'
import { root } from './steps.ts'

const COLUMNS = 140
/** Longer types, which are usually inferred from a schema, are cut off. */
const MAX_TYPE_LENGTH = 400

const SECTIONS: [title: string, includes: (item: DeclarationReflection) => boolean][] = [
  ['Functions', item => item.kindOf(ReflectionKind.Function)],
  ['Constants', item => item.kindOf([ReflectionKind.Variable, ReflectionKind.Namespace])],
  ['Classes', item => item.kindOf(ReflectionKind.Class) && !isError(item)],
  ['Types', item => item.kindOf([ReflectionKind.Interface, ReflectionKind.TypeAlias])],
  ['Errors', isError]
]

/** The fields of a specification, which has some options under other names and folds others into its objects. */
const specFields = Object.fromEntries(optionsFor(withKindsInHelp(trainOptions), 'spec').map(option => [option.key, option]))

/** The types that are derived from declarations of options. A member without a comment is described by its declaration. */
const DECLARED: Record<string, Declarations | undefined> = {
  CommonSpec: specFields,
  JobSpec: specFields,
  TrainOptions: withKindsInHelp(trainOptions),
  InferenceOptions: inferenceOptions
}

/** Returns the text of each page by its path from the root of the repository. */
export async function apiReference(): Promise<Map<string, string>> {
  const entries = packageEntries()
  const app = await Application.bootstrap(
    {
      entryPoints: entries.map(entry => entry.source),
      tsconfig: join(root, 'scripts/tsconfig.build.json'),
      alwaysCreateEntryPointModule: true,
      // `npm test` checks the types.
      skipErrorChecking: true,
      logLevel: 'Error',
      readme: 'none',
      disableGit: true,
      sourceLinkTemplate: '{path}',
      excludeExternals: true,
      excludeInternal: true,
      excludeProtected: true,
      sort: ['source-order']
    },
    [new TSConfigReader()]
  )
  const project = await app.convert()
  if (project === undefined) throw new Error('TypeDoc could not read the sources; its messages are above')
  const modules = project.getChildrenByKind(ReflectionKind.Module)
  const pages = new Map<string, string>()
  const index: string[] = []
  for (const { name, source } of entries) {
    const module = modules.find(module => module.sources?.[0]?.fullFileName === source)
    if (module === undefined) throw new Error(`TypeDoc found no module in ${source}, which package.json exports as ${name}`)
    const file = `${name.replaceAll('/', '-')}.md`
    pages.set(`docs/reference/api/${file}`, page([`# ${name}`, ...describe(module.comment), ...sections(module)]))
    index.push(bullet(`[\`${name}\`](${file})`, /^.*?\.(?=\s|$)/s.exec(text(module.comment?.summary))?.[0]))
  }
  return pages.set(
    'docs/reference/api/README.md',
    page(['# API reference', 'Each page describes a module that you can import.', index.join('\n')])
  )
}

function page(blocks: string[]): string {
  return `${blocks.filter(block => block !== '').join('\n\n')}\n`
}

function sections(module: DeclarationReflection): string[] {
  // A name that two modules export is a reference in one of them.
  const items = (module.children ?? []).map(item => (item.isReference() ? (item.getTargetReflectionDeep() as DeclarationReflection) : item))
  items.sort((a, b) => a.name.localeCompare(b.name, 'en'))
  return SECTIONS.flatMap(([title, includes]) => {
    const chosen = items.filter(includes)
    if (chosen.length === 0) return []
    if (includes !== isError) return [`## ${title}`, ...chosen.flatMap(declaration)]
    const errors = chosen.map(error => [bullet(code(error.name), inline(error.comment)), ...members(error, '  ')].join('\n'))
    return [`## ${title}`, errors.join('\n')]
  })
}

function isError(item: DeclarationReflection): boolean {
  return item.kindOf(ReflectionKind.Class) && item.name.endsWith('Error')
}

/** Returns the Markdown blocks that describe one exported name. */
function declaration(item: DeclarationReflection): string[] {
  const heading = `### ${item.name}`
  if (item.kindOf(ReflectionKind.Function)) {
    return [
      heading,
      ...(item.signatures ?? []).flatMap(call => [fenced(signature(item.name, call)), ...describe(call.comment), parameters(call)])
    ]
  }
  const name = item.name + typeParameters(item.typeParameters)
  const bases = item.extendedTypes?.filter(base => base.type === 'reference' && base.reflection !== undefined) ?? []
  const list = members(item)
  if (item.type?.type === 'union' && String(item.type).length > MAX_TYPE_LENGTH) {
    return [heading, ...describe(item.comment), 'It is one of:', item.type.types.map(one => bullet(code(type(one)))).join('\n')]
  }
  let summary = ''
  if (item.type !== undefined && list.length === 0)
    summary = `${name}${item.kindOf(ReflectionKind.TypeAlias) ? ' =' : ':'} ${type(item.type)}`
  else if (name !== item.name || bases.length > 0) summary = bases.length > 0 ? `${name} extends ${bases.join(', ')}` : name
  return [heading, summary && fenced(summary), ...describe(item.comment), list.join('\n')]
}

/** Returns a bullet for each member, except those that the reference describes under a base type. */
function members(item: DeclarationReflection, indent = ''): string[] {
  const children = item.children ?? (item.type?.type === 'reflection' ? item.type.declaration.children : undefined) ?? []
  const calls = (item.signatures ?? []).map(call => bullet(code(signature('', call)), inline(call.comment), indent))
  const isListed = (member: DeclarationReflection): boolean =>
    member.inheritedFrom?.reflection === undefined &&
    !(isError(item) && (member.comment === undefined || member.name === 'name' || member.overwrites))
  return calls.concat(
    children.filter(isListed).flatMap(member => {
      const name = `${member.flags.isStatic ? 'static ' : ''}${member.name}${member.flags.isOptional ? '?' : ''}`
      if (member.signatures !== undefined)
        return member.signatures.map(call => bullet(code(signature(name, call)), inline(call.comment), indent))
      const { type: value, comment } = member.getSignature ?? member
      return bullet(code(`${name}: ${type(value)}`), inline(comment) || helpOf(DECLARED[item.name]?.[member.name]), indent)
    })
  )
}

/** Returns an option's help as a description of a field, which takes a list where the flag is repeated, and times in milliseconds. */
function helpOf(option: Declarations[string] | undefined): string {
  if (option === undefined) return ''
  const isTime = option.value === '<time>'
  const help = option.help.replace('; may be repeated', '').replace(/(?<![\w-])--[a-z][\w-]*|\bdocs\/[\w/.-]+\.md|\*/g, code)
  const fallback = (isTime ? undefined : option.defaultHelp) ?? option.default ?? option.implied
  const sentences = [`${help[0].toUpperCase()}${help.slice(1)}.`]
  if (isTime) sentences.push('The field is in milliseconds.')
  if (fallback !== undefined) sentences.push(`Default: ${fallback}`)
  return sentences.join(' ')
}

function signature(name: string, call: SignatureReflection): string {
  const list = (call.parameters ?? []).map(({ name, flags, defaultValue, type: value }) => {
    const optional = flags.isOptional || defaultValue !== undefined
    return `${flags.isRest ? '...' : ''}${name.replace('__namedParameters', 'options')}${optional ? '?' : ''}: ${type(value)}`
  })
  return `${name}${typeParameters(call.typeParameters)}(${list.join(', ')})${name === 'constructor' ? '' : `: ${type(call.type)}`}`
}

function parameters(call: SignatureReflection): string {
  return (call.parameters ?? []).flatMap(({ name, comment }) => (comment ? bullet(code(name), inline(comment)) : [])).join('\n')
}

function typeParameters(list: TypeParameterReflection[] = []): string {
  return list.length === 0 ? '' : `<${list.map(({ name }) => name).join(', ')}>`
}

function type(value: DeclarationReflection['type']): string {
  const written = (withMethods(value) ?? String(value ?? 'unknown')).replaceAll('"', "'")
  return written.length > MAX_TYPE_LENGTH ? `${written.slice(0, written.lastIndexOf(' ', MAX_TYPE_LENGTH))} …` : written
}

/** Formats an object type that has methods, which TypeDoc would print as `any`. */
function withMethods(value: DeclarationReflection['type']): string | undefined {
  const children = value?.type === 'reflection' ? value.declaration.children : undefined
  if (!children?.some(member => member.signatures !== undefined)) return undefined
  const members = children.flatMap(member => {
    const name = `${member.name}${member.flags.isOptional ? '?' : ''}`
    return member.signatures?.map(call => signature(name, call)) ?? `${name}: ${type(member.type)}`
  })
  return `{ ${members.join('; ')} }`
}

/** Returns the blocks of a comment. */
function describe(comment: Comment | undefined): string[] {
  const tags = (comment?.blockTags ?? []).map(({ tag, content }) => {
    if (tag === '@example') return text(content)
    // TypeDoc puts default values into code blocks.
    return `${tag[1].toUpperCase()}${tag.slice(2)}: ${text(content).replace(/^```ts\n(.*)\n```$/s, '$1')}`
  })
  return [text(comment?.summary), ...tags]
}

/** Returns a comment as one paragraph, without its examples. */
function inline(comment: Comment | undefined): string {
  return describe(comment)
    .filter(block => !block.startsWith('```'))
    .join(' ')
}

function text(parts: CommentDisplayPart[] = []): string {
  return parts
    .map(part => (part.kind === 'inline-tag' ? code(part.text) : part.text))
    .join('')
    .trim()
}

function bullet(term: string, description = '', indent = ''): string {
  const sentence = [term, description.replace(/\s+/g, ' ').trim()].filter(Boolean).join(': ')
  return wrap(sentence, COLUMNS - indent.length - 2)
    .map((line, i) => `${indent}${i === 0 ? '-' : ' '} ${line}`)
    .join('\n')
}

function fenced(source: string): string {
  return ['```ts', wrap(source, COLUMNS - 2).join('\n  '), '```'].join('\n')
}

function code(source: string): string {
  return source.includes('`') ? `\`\` ${source} \`\`` : `\`${source}\``
}
