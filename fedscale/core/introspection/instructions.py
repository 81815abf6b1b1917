"""Disassemble bytecode into instructions in their plain forms.

All analyses of bytecode read it through this module. A later Python may add an instruction that
writes or reads what an analysis looks for, so each analysis asks `unknown_instruction` and then
makes its safe assumption:

- `identity.code` hashes every global that the code names.
- `models.inspection.writes` lets clients send every buffer that the code names.
- `models.inspection.tracer` and `algorithms.runtime.side_effects` let clients train one at a time.
- `algorithms.runtime.declarations` copies messages, and assumes that a class uses every reserved
  name that it mentions, and that it may call `client.train`.
- `bytecode.outside_variables` copies every global that a custom metric names.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import CodeType

_KNOWN_NAMES = """
    BINARY_OP BINARY_SLICE BINARY_SUBSCR BUILD_INTERPOLATION BUILD_LIST BUILD_MAP BUILD_SET
    BUILD_SLICE BUILD_STRING BUILD_TEMPLATE BUILD_TUPLE CACHE CALL CALL_FUNCTION_EX CALL_INTRINSIC_1
    CALL_INTRINSIC_2 CALL_KW CHECK_EG_MATCH CHECK_EXC_MATCH CLEANUP_THROW COMPARE_OP CONTAINS_OP
    CONVERT_VALUE COPY COPY_FREE_VARS DELETE_ATTR DELETE_DEREF DELETE_FAST DELETE_GLOBAL DELETE_NAME
    DELETE_SUBSCR DICT_MERGE DICT_UPDATE END_ASYNC_FOR END_FOR END_SEND EXTENDED_ARG FORMAT_SIMPLE
    FORMAT_WITH_SPEC FOR_ITER GET_AITER GET_ANEXT GET_AWAITABLE GET_ITER GET_LEN GET_YIELD_FROM_ITER
    IMPORT_FROM IMPORT_NAME IS_OP JUMP_BACKWARD JUMP_BACKWARD_NO_INTERRUPT JUMP_FORWARD LIST_APPEND
    LIST_EXTEND LOAD_ATTR LOAD_BUILD_CLASS LOAD_COMMON_CONSTANT LOAD_CONST LOAD_DEREF LOAD_FAST
    LOAD_FAST_AND_CLEAR LOAD_FAST_CHECK LOAD_FROM_DICT_OR_DEREF LOAD_FROM_DICT_OR_GLOBALS
    LOAD_GLOBAL LOAD_LOCALS LOAD_NAME LOAD_SMALL_INT LOAD_SPECIAL LOAD_SUPER_ATTR MAKE_CELL
    MAKE_FUNCTION MAP_ADD MATCH_CLASS MATCH_KEYS MATCH_MAPPING MATCH_SEQUENCE NOP NOT_TAKEN
    POP_EXCEPT POP_ITER POP_JUMP_IF_FALSE POP_JUMP_IF_NONE POP_JUMP_IF_NOT_NONE POP_JUMP_IF_TRUE
    POP_TOP PUSH_EXC_INFO PUSH_NULL RAISE_VARARGS RERAISE RESUME RETURN_GENERATOR RETURN_VALUE SEND
    SETUP_ANNOTATIONS SET_ADD SET_FUNCTION_ATTRIBUTE SET_UPDATE STORE_ATTR STORE_DEREF STORE_FAST
    STORE_GLOBAL STORE_NAME STORE_SLICE STORE_SUBSCR SWAP TO_BOOL UNARY_INVERT UNARY_NEGATIVE
    UNARY_NOT UNPACK_EX UNPACK_SEQUENCE WITH_EXCEPT_START YIELD_VALUE
"""
KNOWN = frozenset(_KNOWN_NAMES.split())
"""The instructions that `disassemble` gives in Python 3.14."""


def disassemble(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of `code`, in their plain forms, without those of nested functions.

    A fused pair such as STORE_FAST_LOAD_FAST becomes two instructions with the same offset.
    """
    for instruction in dis.get_instructions(code):
        opname = instruction.opname.replace("LOAD_FAST_BORROW", "LOAD_FAST")
        if opname == "BINARY_OP" and instruction.argrepr == "[]":
            opname = "BINARY_SUBSCR"
        if opname in ("LOAD_FAST_LOAD_FAST", "STORE_FAST_LOAD_FAST", "STORE_FAST_STORE_FAST"):
            halves = opname.replace("_FAST_", "_FAST ").split()
            for half, variable in zip(halves, instruction.argval, strict=True):
                yield instruction._replace(opname=half, opcode=dis.opmap[half], argval=variable)
        elif opname == instruction.opname:
            yield instruction
        else:
            yield instruction._replace(opname=opname)


def unknown_instruction(code: CodeType) -> str:
    """Return an instruction of `code` or its nested functions that is not `KNOWN`, or ""."""
    for instruction in disassemble(code):
        if instruction.opname not in KNOWN:
            return instruction.opname
        is_function = isinstance(instruction.argval, CodeType)
        if is_function and (nested := unknown_instruction(instruction.argval)):
            return nested
    return ""
