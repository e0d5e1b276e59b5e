// Extends the type of a method's parameter without breaking the programs that implement the method, such as test stubs.

/**
 * `Current` where a method is called, and `Released` where a program implements or overrides it.
 *
 * The method declares `<View extends string = "caller">`. A call infers nothing for `View` and gets that default. An
 * implementation knows only the constraint, which selects the index signature.
 */
export type Widened<Released, Current, View extends string> = (Record<string, Released> & { caller: Current })[View];
