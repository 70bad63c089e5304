import path from 'node:path'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { printable } from '../options.ts'
import type { FileEntry, Listing } from '../storage/types.ts'
import { isAuxiliary, noteIgnored, splitOf } from './split-files.ts'
import type { IndexContext } from './types.ts'

/** If no test split is given, one in this many images is used for testing. */
const TEST_EVERY = 10
const IMAGE = /\.(jpe?g|jfif|png|webp|gif|tiff?|avif|bmp|p[bgpn]m)$/i
/** Folders that archivers, file systems and file servers create. */
const SYSTEM_FOLDER = /(^|\/)(__MACOSX|@eaDir|lost\+found)(\/|$)/
const SPLIT_NAME = /^(train|test|val|dev|eval)/i
/** A folder that holds neither a class nor a split that is used. */
const UNLABELLED_NAME = /^(un|no[_-]?)label|^(extra|pred(ict(ions?)?)?|inference|holdout)$/i
/** The usual names of a folder for evaluation, in order of preference. */
const HELD_OUT_NAMES = ['val', 'valid', 'validation', 'test']

/** The image files of one split. */
export interface ImageList {
  displayName: string
  images: { file: FileEntry; label: number }[]
  /** The class names. A list file with class numbers leaves this undefined. */
  classes?: string[]
  /** The list file, if there is one. */
  source?: FileEntry
}

/** A folder within a listing. */
interface Subfolder {
  name: string
  displayName: string
  /** The length of the folder's path in the names of the listing, including the final slash. */
  prefixLength: number
  /** The images and the folders without files, at any depth. */
  images: FileEntry[]
  emptyFolders: string[]
}

type Notes = Pick<IndexContext, 'note'>

export function isImageName(name: string): boolean {
  return IMAGE.test(name) && !SYSTEM_FOLDER.test(name)
}

/**
 * Finds the splits and classes of a folder. Its subfolders are either classes, or splits that contain a folder for each class.
 *
 * @throws NotFoundError, InvalidParametersError or MalformedError if the folders do not have that structure
 */
export function listImageFolder(listing: Listing, notes: Notes): { train: ImageList; test?: ImageList } {
  const root = rootOf(listing, notes)
  const folders = subfolders(root)
  const train = findSplit(folders, ['train'], 'train')
  const heldOut = folders.filter(folder => folder !== train && hasClassFolders(folder))
  const test = findSplit(heldOut, HELD_OUT_NAMES, 'validation') ?? findSplit(heldOut, [], 'test')
  // Classes may be called `train` or `blood test`, so such names alone do not make the folders splits.
  const named = train === undefined ? folders : folders.filter(({ name }) => !UNLABELLED_NAME.test(name))
  const onlySplits =
    named.every(({ name }) => splitOf(name) !== undefined) &&
    (named.every(({ name }) => SPLIT_NAME.test(name)) || hasClassFolders(train ?? folders[0]!))
  if (train === undefined || !(onlySplits || (test !== undefined && hasClassFolders(train)) || holdsClasses(train, folders, notes))) {
    if (folders.length > 1 && onlySplits) {
      throw new InvalidParametersError(
        `the subfolders of '${root.displayName}' (${printable(folders.map(({ name }) => name).join(', '))}) look like dataset splits, ` +
          'not classes; name one with --data and one with --test-data'
      )
    }
    return { train: listClasses(root, notes) }
  }
  const used = new Set([train, test].flatMap(folder => folder?.images ?? []))
  const unused = root.images.filter(file => !used.has(file))
  noteIgnored(unused, `not in ${test === undefined ? `'${train.name}'` : `'${train.name}' or '${test.name}'`}`, notes)
  const training = listClasses(unwrap(train), notes)
  return { train: training, ...(test && { test: withClassesOf(training, listClasses(unwrap(test), notes)) }) }
}

/** Lists a folder whose subfolders are all classes, whatever their names. */
export function listClassFolders(listing: Listing, notes: Notes): ImageList {
  return listClasses(rootOf(listing, notes), notes)
}

/**
 * Numbers the classes of a test split as those of the training split, which may have more.
 *
 * @throws MalformedError if the test split has images of another class
 */
export function withClassesOf(train: ImageList, test: ImageList): ImageList {
  if (train.classes === undefined || test.classes === undefined) return test
  const { classes } = test
  const labelOf = new Map(train.classes.map((name, label) => [name, label]))
  const images = test.images.map(({ file, label }) => {
    const mapped = labelOf.get(classes[label]!)
    if (mapped !== undefined) return { file, label: mapped }
    throw new MalformedError(
      `'${test.displayName}' has the class '${printable(classes[label]!)}', which '${train.displayName}' does not have; ` +
        'give the folders of a class the same name in both'
    )
  })
  return { ...test, images, classes: train.classes }
}

/** @throws InvalidParametersError unless there are several classes and each has an image */
export function checkTrainingClasses({ displayName, images, classes }: ImageList): void {
  if (classes === undefined) return
  const folder = (name: string) => `${displayName.replace(/\/$/, '')}/${printable(name)}`
  if (classes.length === 1) {
    throw new InvalidParametersError(
      `'${displayName}' has only one subfolder, so there would be only one class; ` +
        `if the class folders are inside it, use '${folder(classes[0]!)}' as the data, and if a file such as train.csv has the labels, use that file`
    )
  }
  const present = new Set(images.map(({ label }) => label))
  const empty = classes.find((_, label) => !present.has(label))
  if (empty === undefined) return
  throw new InvalidParametersError(
    `'${folder(empty)}' has no image to train on (JPEG, PNG, WebP, GIF, TIFF, AVIF, BMP, PGM or PPM); add some, or remove the folder`
  )
}

/** Holds out every tenth image for testing, unless it is the first of its class, so that every class keeps a training image. */
export function holdOutEveryTenth(all: ImageList, { note }: Notes): { train: ImageList; test?: ImageList } {
  const { images } = all
  const isHeldOut = (i: number) => i % TEST_EVERY === TEST_EVERY - 1 && images[i - 1]!.label === images[i]!.label
  const test = images.filter((_, i) => isHeldOut(i))
  if (test.length === 0) return { train: all }
  note(`'${all.displayName}' has no test split, so every tenth image is held out (${test.length}); --test-fraction changes that`)
  return { train: { ...all, images: images.filter((_, i) => !isHeldOut(i)) }, test: { ...all, images: test } }
}

function rootOf({ files, emptyFolders, displayName }: Listing, notes: Notes): Subfolder {
  const others = files.filter(file => !isImageName(file.name) && !SYSTEM_FOLDER.test(file.name))
  const reported = others.filter(file => !isAuxiliary(file))
  noteIgnored(reported, 'not in a supported image format', notes)
  // A folder that has only other files counts as empty, so that a class with unreadable images is not dropped.
  const withoutImages = [...emptyFolders.filter(name => !SYSTEM_FOLDER.test(name)), ...others.map(({ name }) => path.posix.dirname(name))]
  const images = files.filter(file => isImageName(file.name))
  return { name: '', displayName, prefixLength: 0, images, emptyFolders: [...new Set(withoutImages)].filter(name => name !== '.') }
}

/** Returns the folders directly inside a folder, sorted by name. */
function subfolders({ displayName, prefixLength, images, emptyFolders }: Subfolder): Subfolder[] {
  const childOf = (name: string) => name.slice(prefixLength, Math.max(prefixLength, name.indexOf('/', prefixLength)))
  const imagesIn = Map.groupBy(images, file => childOf(file.name))
  const emptyIn = Map.groupBy(emptyFolders, name => childOf(`${name}/`))
  const names = [...new Set([...imagesIn.keys(), ...emptyIn.keys()])].filter(name => name !== '').sort()
  return names.map(name => ({
    name,
    displayName: `${displayName.replace(/\/$/, '')}/${printable(name)}`,
    prefixLength: prefixLength + name.length + 1,
    images: imagesIn.get(name) ?? [],
    emptyFolders: emptyIn.get(name) ?? []
  }))
}

/** Returns the folder with the first of the usual names, or else the only one whose name marks it as that split. */
function findSplit(folders: Subfolder[], usualNames: string[], split: string): Subfolder | undefined {
  const usual = usualNames.flatMap(name => folders.filter(folder => folder.name === name))
  const marked = folders.filter(({ name }) => splitOf(name) === split)
  return usual[0] ?? (marked.length === 1 ? marked[0] : undefined)
}

/** Returns whether a folder such as `train` is the training split, although the folders beside it are not named like splits. */
function holdsClasses(train: Subfolder, folders: Subfolder[], { note }: Notes): boolean {
  const classesIn = (folder: Subfolder) => subfolders(unwrap(folder)).filter(({ images }) => images.length > 0).length
  if (classesIn(train) < 2) return false
  // A class of vehicles may be divided into subfolders, but then the other classes are too.
  const others = folders.filter(folder => folder !== train && folder.images.length > 0)
  if (others.length < 2 || others.some(folder => classesIn(folder) < 2 || UNLABELLED_NAME.test(folder.name))) return true
  note(`'${train.displayName}' is read as one class, like the folders beside it; if its subfolders are the classes, use it as the data`)
  return false
}

function hasClassFolders({ images, prefixLength }: Subfolder): boolean {
  return images.some(file => file.name.includes('/', prefixLength))
}

/** Unpacking an archive often doubles a folder, as in `seg_train/seg_train/forest`. */
function unwrap(split: Subfolder): Subfolder {
  const [only, second] = subfolders(split)
  return only?.name === split.name && second === undefined && only.images.length === split.images.length ? only : split
}

/** Classes are numbered in the order of their names. */
function listClasses(folder: Subfolder, notes: Notes): ImageList {
  const { displayName, prefixLength } = folder
  const classes = subfolders(folder)
  const images = classes.flatMap((members, label) => members.images.map(file => ({ file, label })))
  if (images.length === 0) {
    throw new NotFoundError(
      `'${displayName}' has no images in subfolders; put the images of each class into one subfolder, or list them with their classes in a file`
    )
  }
  const loose = folder.images.filter(file => !file.name.includes('/', prefixLength))
  noteIgnored(loose, 'not in the folder of a class', notes)
  return { displayName, images, classes: classes.map(({ name }) => name) }
}
