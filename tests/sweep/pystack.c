/* Reads the calling thread's Python stack. Needs the headers of the CPython that will load it.
 *
 * This runs inside malloc and file calls, mostly without the GIL, so it allocates nothing and changes
 * no reference count. A thread's own frames cannot change meanwhile, and keep their code objects alive.
 *
 * It is apart from failcall.c because Python.h renames `open` to `open64`, and so on.
 */
#define NDEBUG /* The headers' assertions would link to the interpreter, but shells load this too. */
#define Py_BUILD_CORE_MODULE
#include <Python.h>
#if PY_VERSION_HEX >= 0x030e0000
#include <internal/pycore_interpframe.h>
#else
#include <internal/pycore_frame.h>
#endif
#include <dlfcn.h>

#include "pystack.h"

constexpr int TEXT = 1024;

static typeof(&PyGILState_GetThisThreadState) thread_state;
static typeof(&PyUnstable_InterpreterFrame_GetLine) line_of;

void python_stack_start() {
    thread_state = dlsym(RTLD_DEFAULT, "PyGILState_GetThisThreadState");
    line_of = dlsym(RTLD_DEFAULT, "PyUnstable_InterpreterFrame_GetLine");
    if (thread_state && !line_of) abort();
}

/* Copies a string, with "?" for each character beyond ASCII. */
static void copy_text(char out[static TEXT], PyObject *text) {
    Py_ssize_t length = Py_MIN(PyUnicode_GET_LENGTH(text), TEXT - 1);
    for (Py_ssize_t i = 0; i < length; i++) {
        Py_UCS4 each = PyUnicode_READ_CHAR(text, i);
        out[i] = each < 128 ? each : '?';
    }
    out[length] = 0;
}

static bool starts_with(const char *text, const char *start) { return !strncmp(text, start, strlen(start)); }

unsigned python_stack(char out[static STACK_SIZE]) {
    char path[TEXT], name[TEXT], *end = out;
    PyThreadState *state = thread_state ? thread_state() : nullptr;
    *out = 0;
    for (auto frame = state ? state->current_frame : nullptr; frame; frame = frame->previous) {
        if (_PyFrame_IsIncomplete(frame)) continue; /* Such as the frames that mark a call from C. */
        PyCodeObject *code = _PyFrame_GetCode(frame);
        copy_text(path, code->co_filename), copy_text(name, code->co_name);
        /* The frames beyond these vary: a worker is forked or spawned, and reads may move to threads. */
        if (starts_with(name, "_bootstrap") || starts_with(name, "read_many")) break;
        if (strstr(path, "process/threads.py") || strstr(path, "files/reads.py")) continue;
        if (end - out > STACK_SIZE - TEXT - 16) break;
        const char *file = strstr(path, "/bkctl/");
        if (file) end += sprintf(end, "%s:%d ", file + strlen("/bkctl/"), line_of(frame));
    }
    unsigned hash = 5381;
    for (; out < end; out++) hash = hash * 33 + *out;
    return hash;
}
