package main

import (
	"bytes"
	"fmt"
	"go/types"
	"strings"
)

// A printer collects the declarations of one package, and the imports that they need.
type printer struct {
	pkg     *types.Package
	imports map[string]bool
	body    bytes.Buffer
}

func (p *printer) printObject(object types.Object) {
	switch object := object.(type) {
	case *types.Const:
		typeName := p.typeString(object.Type())
		if strings.HasPrefix(typeName, "untyped ") {
			typeName = ""
		}
		p.printf("const %s %s = %s\n\n", object.Name(), typeName, object.Val().ExactString())
	case *types.Func:
		p.printFunction(object)
	default:
		if named, ok := object.Type().(*types.Named); ok && named.Obj() == object {
			p.printType(named)
		} else {
			p.printf("%s\n\n", types.ObjectString(object, p.qualify))
		}
	}
}

func (p *printer) printType(named *types.Named) {
	p.printf("type %s ", p.typeString(named))
	if fields, ok := named.Underlying().(*types.Struct); ok {
		p.printStruct(fields)
	} else {
		p.printf("%s\n\n", p.typeString(named.Underlying()))
	}

	for i := 0; i < named.NumMethods(); i++ {
		if method := named.Method(i); method.Exported() {
			p.printFunction(method)
		}
	}
}

func (p *printer) printStruct(fields *types.Struct) {
	p.printf("struct {\n")
	for i := 0; i < fields.NumFields(); i++ {
		if field := fields.Field(i); field.Exported() {
			p.printf("%s %s\n", field.Name(), p.typeString(field.Type()))
		}
	}

	// The omitted fields may be the ones that make the type incomparable.
	if !types.Comparable(fields) {
		p.printf("_ func()\n")
	}
	p.printf("}\n\n")
}

func (p *printer) printFunction(function *types.Func) {
	signature := function.Type().(*types.Signature)
	p.printf("func ")
	if receiver := signature.Recv(); receiver != nil {
		p.printf("(%s) ", p.typeString(receiver.Type()))
	}

	p.printf("%s", function.Name())
	types.WriteSignature(&p.body, signature, p.qualify)
	p.printf(" { panic(0) }\n\n")
}

func (p *printer) typeString(t types.Type) string {
	return types.TypeString(t, p.qualify)
}

// qualify returns the prefix of the names in pkg, and records its import.
func (p *printer) qualify(pkg *types.Package) string {
	if pkg == p.pkg {
		return ""
	}
	p.imports[pkg.Path()] = true
	return pkg.Name()
}

func (p *printer) printf(format string, arguments ...any) {
	fmt.Fprintf(&p.body, format, arguments...)
}
