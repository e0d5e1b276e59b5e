//! The descriptors of the etcd API, by their qualified names.
//!
//! Invariants: names come only from [`Method`] and from other descriptors, so every lookup succeeds.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
};

use crate::method::Method;

pub(super) type Field = prost_types::FieldDescriptorProto;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

#[derive(Default)]
struct Schema {
    methods: BTreeMap<String, MethodDescriptorProto>,
    messages: BTreeMap<String, Vec<Field>>,
    enums: BTreeMap<String, Vec<EnumValueDescriptorProto>>,
}

impl Schema {
    fn load() -> Self {
        let mut schema = Self::default();
        for file in FileDescriptorSet::decode(kv_proto::ETCD_DESCRIPTOR_SET).expect("the build wrote it").file {
            schema.add_types(&format!(".{}", file.package()), &file.message_type, &file.enum_type);
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    schema.methods.insert(path, method.clone());
                }
            }
        }
        schema
    }

    fn add_types(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        self.enums.extend(enums.iter().map(|one| (format!("{scope}.{}", one.name()), one.value.clone())));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add_types(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message.field.clone());
        }
    }
}

pub(super) fn signature(method: Method) -> &'static MethodDescriptorProto {
    SCHEMA.methods.get(method.path()).expect("the schema has every served method")
}

pub(super) fn fields(message: &str) -> &'static [Field] {
    SCHEMA.messages.get(message).expect("the schema has every message that it names")
}

pub(super) fn enum_values(field: &Field) -> &'static [EnumValueDescriptorProto] {
    SCHEMA.enums.get(field.type_name()).expect("the schema has every enum that it names")
}
