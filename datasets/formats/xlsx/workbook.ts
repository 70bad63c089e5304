// Finds a sheet in an Excel workbook (ECMA-376), and what is needed to read its cells.
import { posix } from 'node:path'
import { InvalidParametersError, MalformedError, TooLargeError } from '../../../common/index.ts'
import type { ByteSource } from '../byte-source.ts'
import { listZip, type Member } from '../compression/zip.ts'
import { counted, listNames, quote } from '../tables/common.ts'
import type { IndexContext } from '../types.ts'
import { measureSheet, type Sheet, type SheetContents, type StyleKind } from './sheet.ts'
import { readXml } from './xml.ts'

/** All texts of a workbook are in memory while a sheet is read. */
const MAX_STRINGS_BYTES = 2 ** 29

/**
 * Opens the sheet called `wanted`, or else the first visible one, preferring a table to a cover sheet or a note.
 *
 * @param notes - receives what is left out, as phrases that follow the file's name
 */
export async function openSheet(
  source: ByteSource,
  wanted: string | undefined,
  notes: string[],
  { useNewTableRule = () => true }: IndexContext
): Promise<Sheet> {
  const refuse = (problem: string) => new MalformedError(`${source.displayName}: ${problem}`)
  if (Buffer.from(await source.read(0, Math.min(4, source.size))).toString('hex') === 'd0cf11e0')
    throw refuse('the workbook has a password or the old .xls format; save it as .xlsx without a password')
  const members = await listZip(source, '.xlsx', path => /\.(xml|rels)$/i.test(path))
  const memberAt = (path: string) => members.find(member => member.name.toLowerCase() === path.toLowerCase())
  /** Returns the members that the member at `path` refers to. */
  const relationsOf = async (path: string) => {
    const relations: { id: string | undefined; type: string; member: Member | undefined }[] = []
    await readXml(source, memberAt(posix.join(posix.dirname(path), '_rels', `${posix.basename(path)}.rels`)), {
      open(_, attribute) {
        const member = memberAt(posix.resolve('/', posix.dirname(path), attribute('Target') ?? '').slice(1))
        relations.push({ id: attribute('Id'), type: posix.basename(attribute('Type') ?? ''), member })
      }
    })
    return relations
  }
  const workbook = (await relationsOf('')).find(({ type }) => type === 'officeDocument')?.member
  if (!workbook) throw refuse('the file is not an Excel workbook; save it as .xlsx')
  const relations = await relationsOf(workbook.name)
  const sheets: { name: string; isVisible: boolean; member: Member }[] = []
  let [countsFrom1904, isStale] = [false, false]
  await readXml(source, workbook, {
    open(element, attribute) {
      if (element === 'workbookPr') countsFrom1904 ||= /^(1|true)$/.test(attribute('date1904') ?? '')
      if (element === 'calcPr') isStale = /^(1|true)$/.test(attribute('fullCalcOnLoad') ?? '')
      if (element !== 'sheet') return
      const member = relations.find(({ id, type }) => type === 'worksheet' && id === attribute('id'))?.member
      if (member) sheets.push({ name: attribute('name') ?? '', isVisible: (attribute('state') ?? 'visible') === 'visible', member })
    }
  })
  const namesOf = (some: typeof sheets) =>
    listNames(
      'sheet',
      some.map(({ name }) => quote(name))
    )
  const candidates = sheets.filter(({ name, isVisible }) => (wanted === undefined ? isVisible : name === wanted))
  if (wanted !== undefined && candidates.length === 0)
    throw new InvalidParametersError(`${source.displayName} has no sheet ${quote(wanted)}; it has ${namesOf(sheets)}`)
  const [strings, styles] = ['sharedStrings', 'styles'].map(wanted => relations.find(({ type }) => type === wanted)?.member)
  if (strings && strings.size > MAX_STRINGS_BYTES)
    throw new TooLargeError(`${source.displayName} has more than ${MAX_STRINGS_BYTES / 2 ** 20} MiB of text; save the sheet as CSV`)
  const filled: ({ sheet: (typeof sheets)[number] } & SheetContents)[] = []
  const isTable = ({ rows, isProse }: SheetContents) => rows > 1 && !isProse
  for (const sheet of candidates) {
    const contents = await measureSheet(source, sheet.member)
    if (contents.rows > 0) filled.push({ sheet, ...contents })
    if (isTable(contents)) break
  }
  if (filled.length === 0) throw refuse(wanted === undefined ? 'no visible sheet has values' : `the sheet ${quote(wanted)} has no values`)
  const first = filled.find(({ rows }) => rows > 1) ?? filled[0]
  const table = filled.find(isTable) ?? first
  const { sheet, width, zeroFormulas, ...contents } = table !== first && useNewTableRule(3) ? table : first
  const merges = contents.merges.length > 0 && useNewTableRule(3) ? contents.merges : []
  // XlsxWriter, which pandas uses, stores 0 for every formula and asks the spreadsheet program to compute them.
  const placeholders = isStale && zeroFormulas.size > 0 && useNewTableRule(3) ? zeroFormulas : new Map<number, number>()
  const uncomputed = [...placeholders.values()].reduce((sum, count) => sum + count, contents.uncomputed)
  const others = sheets.filter(other => other !== sheet)
  if (wanted === undefined && others.length > 0)
    notes.push(`read the sheet ${quote(sheet.name)} and skipped ${namesOf(others)}; --data-option sheet=NAME chooses another`)
  if (uncomputed > 0)
    notes.push(`${counted(uncomputed, 'formula')} without a stored result will count as missing; open and save the file to compute them`)
  const repairs = { merges, uncomputedColumns: [...placeholders.keys()] }
  return { cells: sheet.member, strings, width, styles: await readStyles(source, styles), countsFrom1904, ...repairs }
}

/** A date is stored as a number, and only the format of its cell's style tells the two apart. */
async function readStyles(source: ByteSource, member: Member | undefined): Promise<StyleKind[]> {
  const codes = new Map<number, string>()
  const formats: number[] = []
  let isInCellStyles = false
  await readXml(source, member, {
    open(element, attribute) {
      const id = Number(attribute('numFmtId') ?? 0)
      if (element === 'numFmt' && !codes.has(id) && formats.length === 0) codes.set(id, attribute('formatCode') ?? '')
      else if (element === 'cellXfs') isInCellStyles = true
      else if (element === 'xf' && isInCellStyles) formats.push(id)
    },
    close(element) {
      if (element === 'cellXfs') isInCellStyles = false
    }
  })
  return formats.map(id => {
    const code = codes.get(id)
    return code === undefined ? builtInKind(id) : customKind(code)
  })
}

function builtInKind(id: number): StyleKind {
  const within = (from: number, to: number) => id >= from && id <= to
  if (within(18, 21) || within(32, 33) || id === 45 || id === 47) return 'time'
  return within(14, 22) || within(27, 36) || within(50, 58) ? 'date' : 'number'
}

function customKind(code: string): StyleKind {
  const isDuration = /\[(h+|m+|s+)\]/i.test(code)
  if (isDuration) return 'number'
  // Quoted text, escaped characters, colours and currencies may contain any letter.
  const letters = code.replace(/"[^"]*"|[\\_*].|\[[^\]]*\]|general/gi, '')
  return /[dy]|mmm/i.test(letters) ? 'date' : /[hs]/i.test(letters) ? 'time' : 'number'
}
