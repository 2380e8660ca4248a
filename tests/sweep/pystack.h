#pragma once

constexpr int STACK_SIZE = 16384;

/* Finds the interpreter's functions. A process without them has empty stacks. */
void python_stack_start();

/* Writes this thread's bkctl frames as "file:line ...", innermost first, and returns their hash. */
unsigned python_stack(char out[static STACK_SIZE]);
