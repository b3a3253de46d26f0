# Access to the fields of a slotted object by offset, which takes 1 ns where an attribute lookup takes 25 to 80.
#
# A class with slots, such as any msgspec.Struct, exposes each slot's offset in its member descriptor (`PyMemberDef.offset` in CPython's C
# API). Each call site caches the last class that it saw and the offset in it, like the interpreter's inline caches, so the field name must
# be a literal. A name that is not such a slot raises TypeError instead of reading the wrong memory. A frozen struct may be written only
# while nothing else refers to it, that is, as a copy made in the same function.

cdef extern from *:
    """
    #include <structmember.h>
    typedef struct { PyObject *kind; Py_ssize_t place; } FieldSite;

    static int field_learn(FieldSite *site, PyTypeObject *kind, const char *name) {
        PyObject *found = PyObject_GetAttrString((PyObject *)kind, name);
        PyMemberDef *member = found && Py_IS_TYPE(found, &PyMemberDescr_Type) ? ((PyMemberDescrObject *)found)->d_member : NULL;
        Py_XDECREF(found);
        if (!member || member->type != T_OBJECT_EX) {
            PyErr_Format(PyExc_TypeError, "%s.%s is no slot", kind->tp_name, name);
            return 0;
        }
        site->place = member->offset;
        Py_XSETREF(site->kind, Py_NewRef((PyObject *)kind));
        return 1;
    }
    static inline PyObject **field_slot(FieldSite *site, PyObject *made, const char *name) {
        if ((PyObject *)Py_TYPE(made) != site->kind && !field_learn(site, Py_TYPE(made), name)) return NULL;
        return (PyObject **)((char *)made + site->place);
    }
    static inline PyObject *field_read(PyObject **slot) {
        return !slot ? NULL : *slot ? Py_NewRef(*slot) : PyErr_Format(PyExc_AttributeError, "a field is not set");
    }
    static inline int field_write(PyObject **slot, PyObject *value) {
        if (!slot) return -1;
        Py_XSETREF(*slot, Py_NewRef(value));
        return 0;
    }
    #define FIELD_GET(made, name) ({ static FieldSite site; field_read(field_slot(&site, made, name)); })
    #define FIELD_SET(made, name, value) ({ static FieldSite site; field_write(field_slot(&site, made, name), value); })
    """
    object field "FIELD_GET"(object made, const char* name)
    int field_set "FIELD_SET"(object made, const char* name, object value) except -1
